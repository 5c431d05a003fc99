package farmtest

import (
	"bytes"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// An archive has no users or permissions, so a farm without users would serve its images to any client (P6).
func TestImportOfHostedImagesNeedsUser(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		source := testfarm.Start(t, testfarm.Options{Servers: 1})
		testfarm.HostedAt(t, source.Nodes[0], "team/app").PushSmallImage(18000, "1")
		unmarked, _ := testfarm.ExportFrom(t, source, imageapi.Export{Hosted: true})
		testfarm.SetUser(t, source, source.Nodes[0], "alice", "a")
		private, _ := testfarm.ExportFrom(t, source, imageapi.Export{Hosted: true})

		for _, c := range []struct {
			name            string
			archive         []byte
			anonymousWrites bool
		}{
			{"farm that rejects pushes", unmarked, false},
			{"farm that allows anonymous pushes", private, true},
		} {
			f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, cfg *node.Config) {
				cfg.AnonymousWrites = c.anonymousWrites
			}})
			n := f.Nodes[0]

			_, err := n.Admin().ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(c.archive))
			if err == nil || !strings.Contains(err.Error(), "has no users") {
				t.Errorf("import into a %s = %v; want an error about the missing users", c.name, err)
				continue
			}
			testfarm.HostedAt(t, n, "team/app").Want(http.StatusNotFound, http.MethodGet, "/manifests/1", nil)

			testfarm.SetUser(t, f, n, "bob", "b")
			testfarm.ImportInto(t, f, c.archive, imageapi.Import{})
		}
	})
}
