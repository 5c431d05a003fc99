package farmtest

import (
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/testfarm"
)

const craneAgent = "crane/v0.21.0 go-containerregistry/v0.21.0"

// wantHead checks the status that a client gets from each node for a HEAD request for each tag.
func wantHead(app testfarm.HostedRepository, nodes []*testfarm.Node, status int, client string, tags ...string) {
	app.T.Helper()
	for _, n := range nodes {
		for _, tag := range tags {
			if r := app.At(n).Do(http.MethodHead, "/manifests/"+tag, nil, "User-Agent", client); r.Status != status {
				app.T.Errorf("HEAD %s on %s as %s = %d; want %d", tag, n.Name(), client, r.Status, status)
			}
		}
	}
}

// crane uploads nothing if it finds the manifest, but an engine that has the layer must still be able to pull.
func TestPushAgainAfterLayerIsLost(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server := f.Servers()[0]
		app := testfarm.HostedAt(t, server, "team/app")
		app.Put(indexOf(t, app.PushSmallImage(17007, "image")), "index")
		app.PushSmallImage(17008, "intact")
		layer := testfarm.RandomBytes(17007, 700)

		server.Stop()
		testfarm.NoError(t, os.Remove(testfarm.BlobFile(server, testfarm.Sum256(layer))))
		server.Start()
		time.Sleep(30 * time.Second)

		wantHead(app, f.Nodes, http.StatusNotFound, craneAgent, "image", "index")
		wantHead(app, f.Nodes, http.StatusOK, craneAgent, "intact")
		wantHead(app, f.Nodes, http.StatusOK, "containerd/2.2.0", "image", "index")

		app.Blob(layer)
		wantHead(app, f.Nodes, http.StatusOK, craneAgent, "image", "index")

		time.Sleep(spotCheckDue)
		if !server.Damage(testfarm.Sum256(layer), 0) { // no read finds this damage before the push
			t.Fatal("the server has no copy of the layer to damage")
		}
		wantHead(app, f.Agents(), http.StatusNotFound, craneAgent, "index")
	})
}

// The only copy of a layer is on a server that may return. Status 404 could make a pipeline overwrite the release, and
// status 200 would make crane report a push that has restored nothing.
func TestPushAgainFailsWhileLossIsUncertain(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		holder, others := f.Servers()[0], f.Servers()[1:]
		app := testfarm.HostedAt(t, holder, "team/app")
		app.PushSmallImage(17009, "image")
		app.PushSmallImage(17010, "intact")

		holder.Stop()
		for _, n := range others {
			testfarm.NoError(t, os.Remove(testfarm.BlobFile(n, testfarm.Sum256(testfarm.RandomBytes(17009, 700)))))
		}
		time.Sleep(15 * time.Second)

		wantHead(app, f.Others(holder), http.StatusServiceUnavailable, craneAgent, "image")
		wantHead(app, f.Others(holder), http.StatusOK, craneAgent, "intact")
	})
}

// Status 404 could make a pipeline overwrite a release that the servers are about to repair.
func TestPushAgainWaitsForMend(t *testing.T) {
	for name, c := range map[string]struct {
		pieces []int // the damaged piece on each server
		want   int
	}{
		"different pieces": {[]int{0, 1, 2}, http.StatusOK},
		"same piece":       {[]int{1, 1, 1}, http.StatusNotFound},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				p := pushLayer(t, testfarm.Options{Servers: 3})
				time.Sleep(spotCheckDue)
				for i, n := range p.Servers() {
					p.damage(c.pieces[i], n)
				}

				wantHead(p.app, p.Nodes[:1], http.StatusServiceUnavailable, craneAgent, "1")
				time.Sleep(10 * time.Second)
				wantHead(p.app, p.Nodes, c.want, craneAgent, "1")
			})
		})
	}
}
