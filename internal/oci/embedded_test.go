package oci_test

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestEmbeddedIn(t *testing.T) {
	embed := func(mediaType, data string) string {
		return fmt.Sprintf(`{"mediaType":%q,"digest":%q,"size":%d,"data":%q}`, mediaType,
			oci.FromBytes(oci.SHA256, []byte(data)), len(data), base64.StdEncoding.EncodeToString([]byte(data)))
	}
	blob := embed("a/b", "{}")
	image := `{"config":` + blob + `}`

	for name, c := range map[string]struct {
		raw  string
		want int
	}{
		"config":       {image, 1},
		"child":        {`{"manifests":[` + embed(oci.MediaTypeOCIManifest, image) + `]}`, 2},
		"not a child":  {`{"layers":[` + embed("a/b", image) + `]}`, 1},
		"wrong data":   {strings.Replace(image, "e30=", "W10=", 1), 0},
		"not base64":   {strings.Replace(image, "e30=", "!", 1), 0},
		"not a string": {strings.Replace(image, `"e30="`, "{}", 1), 0},
		"one invalid":  {`{"config":` + strings.Replace(blob, "e30=", "!", 1) + `,"layers":[` + blob + `]}`, 1},
		"no digest":    {`{"config":{"data":"e30="},"config":null}`, 0},
		"too many":     {`{"layers":[` + strings.Repeat(blob+",", 1000) + blob + `]}`, 64},
	} {
		if got := len(oci.EmbeddedIn([]byte(c.raw))); got != c.want {
			t.Errorf("%s: EmbeddedIn returned %d parts; want %d", name, got, c.want)
		}
	}
}

// Engines that ignore the data field can pull such an image.
func TestParseManifestIgnoresInvalidData(t *testing.T) {
	raw := fmt.Appendf(nil, `{"config":{"digest":%q,"size":2,"data":"!"}}`, oci.FromBytes(oci.SHA256, []byte("{}")))
	if _, err := oci.ParseManifest(oci.MediaTypeOCIManifest, raw); err != nil {
		t.Errorf("ParseManifest(%s) = %v; want nil", raw, err)
	}
}

func FuzzEmbeddedIn(f *testing.F) {
	f.Add(fmt.Appendf(nil, `{"config":{"digest":%q,"data":"e30="}}`, oci.FromBytes(oci.SHA256, []byte("{}"))))
	f.Fuzz(func(t *testing.T, raw []byte) {
		for _, e := range oci.EmbeddedIn(raw) {
			if got := oci.FromBytes(e.Digest.Algorithm(), e.Data); got != e.Digest {
				t.Errorf("EmbeddedIn returned data with the digest %s as %s", got, e.Digest)
			}
		}
	})
}
