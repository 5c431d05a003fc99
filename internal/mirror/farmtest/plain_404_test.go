package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A webRegistry serves one empty index under every tag, and returns a plain 404 for everything else.
type webRegistry struct{ hasRoot, hasImage atomic.Bool }

const webIndex = `{"schemaVersion":2,"mediaType":"` + oci.MediaTypeOCIIndex + `","manifests":[]}`

func (s *webRegistry) serve(w http.ResponseWriter, q *http.Request) {
	switch {
	case q.URL.Path == "/v2/" && s.hasRoot.Load():
	case strings.Contains(q.URL.Path, "/manifests/") && s.hasImage.Load():
		w.Header().Set("Content-Type", oci.MediaTypeOCIIndex)
		w.Header().Set("Docker-Distribution-Api-Version", "registry/2.0")
		w.Header().Set("Docker-Content-Digest", testfarm.Sum256([]byte(webIndex)).String())
		fmt.Fprint(w, webIndex)
	default:
		http.NotFound(w, q)
	}
}

// startWebRegistry starts a farm whose upstream is a webRegistry, and pulls the tag "latest".
func startWebRegistry(t *testing.T, servers int, hasRoot bool) (mirrorFarm, *webRegistry) {
	s := &webRegistry{}
	s.hasRoot.Store(hasRoot)
	s.hasImage.Store(true)

	f := testfarm.New(t, hub.Config{})
	url := f.Serve(s.serve)
	f.Start(testfarm.Options{Servers: servers, Agents: 1, Change: func(_ int, c *node.Config) {
		testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Client.URL = url })(c)
	}})

	m := mirrorFarm{testfarm.MirrorFarm{Farm: f, T: t, Server: f.Nodes[0], Agent: f.Nodes[servers]}}
	m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Agent)
	return m, s
}

// A reverse proxy that returns 404 for every path causes an outage, even for a node that restarts meanwhile (P15).
func TestPlain404ForEveryPathIsOutage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m, s := startWebRegistry(t, 1, true)
		testfarm.RunImageCommand(t, m.Farm, imageapi.SetKeep, latestImage, imageapi.Request{})

		s.hasRoot.Store(false)
		s.hasImage.Store(false)
		time.Sleep(2 * time.Minute)
		m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Nodes...)

		m.whileStopped(m.Server, func() {})
		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Nodes...)

		status, err := m.Server.Admin().Status(t.Context(), adminapi.DefaultQueryTimeout)
		testfarm.NoError(t, err)
		if got := fmt.Sprintf("%+v", status); !strings.Contains(got, "status 404 even for /v2/") {
			t.Errorf("status = %s; want it to report the 404", got)
		}
	})
}

// A server that has never contacted the registry learns from the other servers that it has an API root (P15).
func TestPlain404IsOutageForSuccessor(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m, s := startWebRegistry(t, 2, true)
		time.Sleep(testfarm.MirrorTagTTL)

		s.hasRoot.Store(false)
		s.hasImage.Store(false)
		m.serverOf(testfarm.SecretRepo).Stop()
		m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Agent)
	})
}

// A plain 404 means that the tag was deleted if /v2/ still responds, or if the server never had that page (P16).
func TestPlain404ForDeletedTagIsReturned(t *testing.T) {
	for name, hasRoot := range map[string]bool{"registry": true, "static files": false} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m, s := startWebRegistry(t, 1, hasRoot)

				m.whileStopped(m.Server, func() { s.hasImage.Store(false) })
				time.Sleep(testfarm.MirrorTagTTL)
				m.Want(http.StatusNotFound, "", testfarm.MirrorTag, m.Nodes...)
			})
		})
	}
}
