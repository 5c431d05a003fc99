package registryapi_test

import (
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/test/registrytest"
)

// parseParts returns the parts of a multipart response, each formatted as "<Content-Range>: <data>". It fails the test
// if the response is invalid.
func parseParts(t *testing.T, got registrytest.Response) (all []string) {
	t.Helper()
	mediaType, parameters, err := mime.ParseMediaType(got.Header.Get("Content-Type"))
	if err != nil || got.Status != 206 || mediaType != "multipart/byteranges" ||
		got.Length != int64(len(got.Body)) || got.Header.Get("Content-Range") != "" {
		t.Fatalf("response has status %d, %d of %d bytes, headers %v, error %v; want 206 multipart/byteranges",
			got.Status, len(got.Body), got.Length, got.Header, err)
	}

	r := multipart.NewReader(strings.NewReader(got.Body), parameters["boundary"])
	for {
		p, err := r.NextRawPart()
		if err == io.EOF {
			return all
		}
		if err != nil {
			t.Fatal(err)
		}

		data, err := io.ReadAll(p)
		if err != nil || p.Header.Get("Content-Type") != "application/octet-stream" {
			t.Fatalf("part has headers %v and read error %v; want application/octet-stream and no error", p.Header, err)
		}
		all = append(all, p.Header.Get("Content-Range")+": "+string(data))
	}
}

func TestRangeListReturnsMultipartResponse(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	d := img.Layers[0].Digest
	data := string(registry.Blobs[d])
	size := len(data)
	path := filepath.Join(t.TempDir(), "blob")
	if err := os.WriteFile(path, []byte(data), 0o600); err != nil {
		t.Fatal(err)
	}

	for name, open := range map[string]func([]byte) mirror.Blob{
		"streamed blob":    nil,
		"file-backed blob": func([]byte) mirror.Blob { return &fileBlob{openFile(t, path), int64(size)} },
	} {
		t.Run(name, func(t *testing.T) {
			registry.Open = open
			server := serve(t, registrytest.Config(), registry)

			for value, want := range map[string][][2]int{
				"bytes=0-1,5-6":                               {{0, 2}, {5, 7}},
				"bytes=20000-30000, 7-7 ,-3,0-":               {{20000, 30001}, {7, 8}, {size - 3, size}, {0, size}},
				"bytes=3-9,3-9,8-12":                          {{3, 10}, {3, 10}, {8, 13}},
				fmt.Sprintf("bytes=4-5,%d-,-0,6-%d", size, 8): {{4, 6}, {6, 9}},
				fmt.Sprintf("bytes=1-1,%d-", size):            {{1, 2}},
			} {
				got := parseParts(t, send(t, server, "GET", "/v2/library/app/blobs/"+d.String(), "Range", value))
				if len(got) != len(want) {
					t.Fatalf("GET with Range %s returned %d parts; want %d", value, len(got), len(want))
				}
				for i, w := range want {
					if want := fmt.Sprintf("bytes %d-%d/%d: %s", w[0], w[1]-1, size, data[w[0]:w[1]]); got[i] != want {
						t.Errorf("Range %s: part %d = %.60q (%d bytes); want %.60q (%d bytes)",
							value, i, got[i], len(got[i]), want, len(want))
					}
				}
			}

			registrytest.WantError(t, "ranges that total three times the blob size",
				send(t, server, "GET", "/v2/library/app/blobs/"+d.String(), "Range",
					"bytes=0-,0-,0-"), 416, "RANGE_INVALID")
			registrytest.WantError(t, "all ranges out of bounds",
				send(t, server, "GET", "/v2/library/app/blobs/"+d.String(), "Range",
					"bytes=99999999-,-0"), 416, "RANGE_INVALID")
		})
	}
}
