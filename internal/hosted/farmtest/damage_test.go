package farmtest

import (
	"bytes"
	"net/http"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	pieceSize = 1 << 20
	// spotCheckDue is how long it takes until a server checks a replica again for a client.
	spotCheckDue = 5*time.Minute + time.Second
)

// A pushedLayer is an image with one layer of three pieces, which every server stores.
type pushedLayer struct {
	*testfarm.Farm
	app    testfarm.HostedRepository // accessed through the first server
	data   []byte
	digest oci.Digest
}

func pushLayer(t *testing.T, o testfarm.Options) pushedLayer {
	t.Helper()
	f := testfarm.Start(t, o)
	app := testfarm.HostedAt(t, f.Servers()[0], "team/app")
	data := testfarm.RandomBytes(18100, 2*pieceSize+100)

	config := app.Blob([]byte(`{"architecture":"amd64","os":"linux"}`))
	config.MediaType = "application/vnd.oci.image.config.v1+json"
	app.Put(testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, map[string]any{
		"config": config,
		"layers": []oci.Descriptor{app.Blob(data)},
	}), "1")
	return pushedLayer{f, app, data, testfarm.Sum256(data)}
}

// damage damages one piece of the layer on each of the nodes.
func (p pushedLayer) damage(piece int, nodes ...*testfarm.Node) {
	p.app.T.Helper()
	for _, n := range nodes {
		if !n.Damage(p.digest, int64(piece)*pieceSize) {
			p.app.T.Fatalf("%s has no copy of the layer to damage", n.Name())
		}
	}
}

// wantIntact checks that the layer's file is undamaged on every server.
func (p pushedLayer) wantIntact(when string) {
	p.app.T.Helper()
	for _, n := range p.Servers() {
		if got, err := os.ReadFile(testfarm.BlobFile(n, p.digest)); err != nil || !bytes.Equal(got, p.data) {
			p.app.T.Errorf("%s: the layer on %s is damaged or missing (%v); want an intact copy", when, n.Name(), err)
		}
	}
}

// While its disk fails, the server must not report the image as deleted, or a pipeline could overwrite it (P5, P18).
func TestReadErrorsAtStartLoseNoImage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		p := pushLayer(t, testfarm.Options{Servers: 1})
		server := p.Nodes[0]

		server.Stop()
		server.Disk.FailReads(syscall.EIO)
		server.Start()
		time.Sleep(5 * time.Second)
		if err := p.app.Pull("1"); err == nil {
			t.Fatal("pull from a failing disk succeeded; want an error")
		}
		if r := p.app.Do(http.MethodHead, "/manifests/1", nil); r.Status != http.StatusServiceUnavailable {
			t.Errorf("HEAD manifest on a failing disk = %d; want 503", r.Status)
		}

		server.Disk.Repair()
		time.Sleep(15 * time.Second)
		testfarm.NoError(t, p.app.Pull("1"))
		p.wantIntact("after the disk has recovered")
	})
}

// No read has found the damage before the good copy arrives.
func TestDamageReplacedByGoodCopy(t *testing.T) {
	upload := func(p pushedLayer, _ []byte) { p.app.Blob(p.data) }
	importWith := func(options imageapi.Import) func(pushedLayer, []byte) {
		return func(p pushedLayer, backup []byte) { testfarm.ImportInto(p.app.T, p.Farm, backup, options) }
	}

	testfarm.Test(t, func(t *testing.T) {
		p := pushLayer(t, testfarm.Options{Servers: 3})
		backup, _ := testfarm.ExportFrom(t, p.Farm, imageapi.Export{Hosted: true})

		for _, c := range []struct {
			name    string
			restore func(pushedLayer, []byte)
		}{
			{"upload", upload},
			{"repair", importWith(imageapi.Import{Repair: true})},
			{"import", importWith(imageapi.Import{})},
		} {
			p.damage(1, p.Servers()...)
			c.restore(p, backup)
			p.wantIntact("after the " + c.name)
		}
	})
}

func TestDamagedManifestReplacedByPush(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: func(_ int, c *node.Config) {
			c.Catalog.Expect = 2
		}})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		m := app.PushSmallImage(18101, "1")
		for _, n := range f.Nodes {
			if !n.Damage(m.Digest, 0) {
				t.Fatalf("%s has no copy of the manifest to damage", n.Name())
			}
		}

		app.Put(m, "1")
		for _, n := range f.Nodes {
			if got, err := os.ReadFile(testfarm.BlobFile(n, m.Digest)); err != nil || !bytes.Equal(got, m.Raw) {
				t.Errorf("manifest on %s after the push = %q, %v; want %q", n.Name(), got, err, m.Raw)
			}
		}
	})
}

// A client skips the upload if the registry confirms the layer, in response to a HEAD or mount request.
func TestDamageFoundWhenClientAsks(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		p := pushLayer(t, testfarm.Options{Servers: 3, Agents: 1})
		app := p.app.At(p.Agents()[0])
		blob := "/blobs/" + p.digest.String()

		time.Sleep(spotCheckDue)
		p.damage(1, p.Servers()[:2]...)
		for _, n := range p.Servers()[:2] {
			p.app.At(n).Want(http.StatusOK, http.MethodHead, blob, nil)
		}
		time.Sleep(10 * time.Second)
		p.wantIntact("after HEAD requests with one intact replica")

		time.Sleep(spotCheckDue)
		p.damage(1, p.Servers()...)
		app.Want(http.StatusNotFound, http.MethodHead, blob, nil)
		app.Blob(p.data)

		time.Sleep(spotCheckDue)
		p.damage(1, p.Servers()...)
		mount := "/blobs/uploads/?from=" + app.Name + "&mount=" + p.digest.String()
		testfarm.HostedAt(t, app.Node, "team/other").Want(http.StatusAccepted, http.MethodPost, mount, nil)
	})
}

// Every piece has two good copies, although no server has a good copy of the whole layer (P5).
func TestDamageInDifferentPiecesRepaired(t *testing.T) {
	for name, discover := range map[string]func(pushedLayer){
		"found by pulls": func(p pushedLayer) {
			for _, n := range p.Nodes {
				_ = p.app.At(n).Pull("1") // may fail until the repair is complete
			}
		},
		"found after restarts": func(p pushedLayer) {
			for range 2 {
				for _, n := range p.Servers() {
					n.Stop()
				}
				for _, n := range p.Servers() {
					n.Start()
				}
				time.Sleep(2 * time.Second)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				p := pushLayer(t, testfarm.Options{Servers: 3, Agents: 1})
				for i, n := range p.Servers() {
					p.damage(i, n)
				}

				discover(p)
				time.Sleep(30 * time.Second)
				p.wantIntact("30s after the damage was found")
				testfarm.NoError(t, p.app.At(p.Agents()[0]).Pull("1"))
			})
		})
	}
}

// The slow server needs longer to verify its replica than a push would wait for it.
func TestDamageRepairWaitsForSlowServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		p := pushLayer(t, testfarm.Options{Servers: 3})
		backup, _ := testfarm.ExportFrom(t, p.Farm, imageapi.Export{Hosted: true})
		slow := p.Servers()[2]
		p.damage(0, slow)
		slow.Disk.DelayReads(4 * time.Second)

		testfarm.ImportInto(t, p.Farm, backup, imageapi.Import{Repair: true})
		p.wantIntact("after the repair")
	})
}
