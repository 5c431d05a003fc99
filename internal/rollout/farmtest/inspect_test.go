package farmtest

import (
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// If the only node that stores an image is unreachable, inspect reports a timeout instead of "not found".
func TestInspectReportsUnreachableNode(t *testing.T) {
	for _, c := range []struct {
		name     string
		byDigest bool
	}{
		{"by tag", false},
		{"by digest", true},
	} {
		t.Run(c.name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3})
				image := testfarm.PutImage(t, f, 3910, testfarm.Web, "stable", 2048)
				holder := f.Nodes[0]
				q := imageapi.Request{Images: []string{testfarm.WebStable}}
				if c.byDigest {
					q.Images[0] = testfarm.Web + "@" + image.Digest.String()
				}

				others := f.Others(holder)
				_, err := others[0].Admin().RunImageCommand(t.Context(), imageapi.Inspect, q)
				wantAdminStatus(t, "inspect before the pull", err, http.StatusNotFound)

				f.Kill(others...) // prevent the other servers from receiving a copy of the manifest
				testfarm.NoError(t, testfarm.PullImage(t.Context(), holder, testfarm.Web, "stable"))
				for _, n := range others {
					n.Start()
				}
				f.Settle()
				f.Network.Partition(others[0].Host, holder.Host)

				_, err = others[0].Admin().RunImageCommand(t.Context(), imageapi.Inspect, q)
				wantAdminStatus(t, "inspect", err, http.StatusGatewayTimeout)
				if want := "did not respond: " + holder.Name(); err == nil || !strings.Contains(err.Error(), want) {
					t.Errorf("inspect = %v; want %q in the error", err, want)
				}
			})
		})
	}
}
