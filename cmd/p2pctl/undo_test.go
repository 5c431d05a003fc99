package main

import (
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// runAgainst runs p2pctl against a unix socket that node serves, and returns the exit code and all output.
func runAgainst(t *testing.T, node http.HandlerFunc, args ...string) (int, string) {
	t.Helper()
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket)
	testfarm.NoError(t, err)
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: node}}
	server.Start()
	defer server.Close()

	var out strings.Builder
	code := run(t.Context(), append(args, "--socket", socket), &out, &out)
	return code, out.String()
}

func TestImageRestoreAttemptsEveryImage(t *testing.T) {
	const a, typo, b = "farm.internal/app:a", "farm.internal/app:typo", "farm.internal/app:b"
	deleted := map[string]bool{a: true, b: true}
	node := func(w http.ResponseWriter, r *http.Request) {
		var q imageapi.Request
		_ = json.NewDecoder(r.Body).Decode(&q)
		result := adminapi.ImageResult{Document: header}
		for _, name := range q.Images {
			image, err := oci.ParseImage(name)
			if err != nil || !deleted[name] {
				w.WriteHeader(http.StatusNotFound)
				return
			}
			delete(deleted, name)
			result.Images = append(result.Images, imageapi.Image{Name: image})
		}
		_ = json.NewEncoder(w).Encode(result)
	}

	code, out := runAgainst(t, node, "image", "restore", a, typo, b, a)
	for _, want := range []string{"restored " + a, "restore " + typo + ": ", "restored " + b, "1 of 4 images"} {
		if code != exitFailed || !strings.Contains(out, want) {
			t.Errorf("image restore exited with code %d and printed %q; want code 1 and %q", code, out, want)
		}
	}
}
