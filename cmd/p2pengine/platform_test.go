package main

import (
	"context"
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"runtime"
	"strings"
	"sync"
	"testing"
)

// An inspected is an engine's description of an image.
type inspected struct {
	ID, Architecture string
	RepoDigests      []string
}

// serveImages returns a client for a fake engine that has the given images, by name. A pull adds the image "pulled"
// with the given architecture. As in Docker's classic image store, it fails if the name exists. As in Docker 20.10,
// names with an IPv6 address are invalid.
func serveImages(t *testing.T, images map[string]inspected, architecture string) *dockerAPI {
	var mu sync.Mutex
	return serveDockerAPI(t, func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()

		if r.Method == http.MethodPost {
			name := r.FormValue("fromImage") + "@" + r.FormValue("tag")
			if images[name].ID != "" {
				w.WriteHeader(http.StatusConflict)
			} else {
				images[name] = inspected{ID: "pulled", Architecture: architecture}
			}
			return
		}

		_, name, _ := strings.Cut(strings.TrimSuffix(r.URL.Path, "/json"), "/images/")
		if strings.HasPrefix(name, "[") {
			w.WriteHeader(http.StatusBadRequest)
		} else if images[name].ID == "" {
			w.WriteHeader(http.StatusNotFound)
		} else if err := json.NewEncoder(w).Encode(images[name]); err != nil {
			t.Error(err)
		}
	})
}

func serveDockerAPI(t *testing.T, handler http.HandlerFunc) *dockerAPI {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)

	return &dockerAPI{transport: &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", server.Listener.Addr().String())
	}}}
}

func TestDockerPullsAgainForOtherArchitecture(t *testing.T) {
	wanted := webImage("1")
	for _, c := range []struct{ name, present, pulled string }{
		{"foreign", "mips", runtime.GOARCH},
		{"empty", "", runtime.GOARCH},
		{"mislabelled", "mips", "mips"},
	} {
		t.Run(c.name, func(t *testing.T) {
			images := map[string]inspected{wanted.String(): {ID: "present", Architecture: c.present}}
			s := store{engine: &docker{dockerAPI: serveImages(t, images, c.pulled)}}
			s.setup.registry = netip.MustParseAddrPort("127.0.0.1:5000")
			if found, err := s.find(t.Context(), wanted); err != nil || found.id != "" {
				t.Errorf("find before the pull = %+v, %v; want no image", found, err)
			}

			if err := s.pull(t.Context(), wanted, testGrant); err != nil {
				t.Fatal(err)
			}
			if found, err := s.find(t.Context(), wanted); err != nil || found.id != "pulled" {
				t.Errorf("find after the pull = %+v, %v; want the pulled image", found, err)
			}
		})
	}
}

// An error would end each round before the pull starts.
func TestDockerFindsNothingUnderInvalidGrantName(t *testing.T) {
	s := store{engine: &docker{dockerAPI: serveImages(t, nil, "")}}
	s.setup.registry = netip.MustParseAddrPort("[::1]:5000")
	if found, err := s.find(t.Context(), webImage("1")); err != nil || found.id != "" {
		t.Errorf("find = %+v, %v; want no image and no error", found, err)
	}
}

func TestPodmanVerifiesDigestOfOwnTag(t *testing.T) {
	wanted := webImage("1")
	for has, want := range map[string]string{wanted.String(): "own", webImage("2").String(): ""} {
		api := serveImages(t, map[string]inspected{
			wanted.String(): {ID: "foreign", Architecture: "mips"},
			wanted.Repository.String() + ":" + ownTag(wanted): {ID: "own", RepoDigests: []string{has}},
		}, "")

		found, err := store{engine: podman{api}}.find(t.Context(), wanted)
		if err != nil || found.id != want {
			t.Errorf("find with the tag on %s = %+v, %v; want the ID %q", has, found, err, want)
		}
	}
}
