package farmtest

import (
	"bytes"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// loseCatalogs stops nodes, deletes their catalog, and starts them again. Their blobs stay.
func loseCatalogs(t *testing.T, f *testfarm.Farm, nodes ...*testfarm.Node) {
	t.Helper()
	var stops []func() error
	for _, n := range nodes {
		stops = append(stops, func() error { n.Stop(); return nil })
	}
	testfarm.Concurrently(t, stops...)
	for _, n := range nodes {
		if err := os.RemoveAll(filepath.Join(n.Config.DataDir, "catalog")); err != nil {
			t.Fatal(err)
		}
	}
	for _, n := range nodes {
		n.Start()
	}
	f.Settle()
}

// This test loses the catalog on all servers, and then on all voters but one.
func TestAHostedCatalogIsRestored(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		h := testfarm.HostedAt(t, f.Nodes[0], "rebuilt/app")
		checks := 0
		tags := map[string]string{} // what each tag should be; "" where it was deleted
		image := h.PushImage("image", 8000, mib, 5000)
		tags["image"] = image.Digest.String()
		m := h.Small(8001, "moved")
		for i := range 5 {
			tags["moved"] = pushVariant(h.At(f.Nodes[i%4]), m, "moved", i).Digest.String()
		}
		gone := pushVariant(h, m, "gone", 100)
		h.Want(http.StatusAccepted, http.MethodDelete, "/manifests/gone", nil)
		tags["gone"] = ""
		deleted := pushVariant(h.At(f.Nodes[2]), m, "deleted", 101)
		h.At(f.Nodes[3]).Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+deleted.Digest.String(), nil)
		tags["deleted"] = ""
		back := pushVariant(h.At(f.Nodes[1]), m, "back", 102)
		h.Want(http.StatusAccepted, http.MethodDelete, "/manifests/back", nil)
		h.Put(back, "back")
		tags["back"] = back.Digest.String()

		check := func(after string) {
			t.Helper()
			for _, n := range f.Nodes {
				for tag, want := range tags {
					if got := h.At(n).Resolved(tag); got != want {
						t.Errorf("after %s tag %s at %s is %q; want %q", after, tag, n.ID(), got, want)
					}
				}
				for _, ref := range []string{"image", "moved", "back", gone.Digest.String()} {
					if err := h.At(n).Pull(ref); err != nil {
						t.Errorf("after %s: %v", after, err)
					}
				}
				h.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/"+deleted.Digest.String(), nil,
					testfarm.AcceptAll...)
			}
			// All that could be done before can be done at once.
			checks++
			for i, n := range f.Nodes {
				tags["moved"] = pushVariant(h.At(n), m, "moved", 1000*checks+i).Digest.String()
				if got := h.At(f.Nodes[(i+1)%4]).Resolved("moved"); got != tags["moved"] {
					t.Errorf("after %s the tag pushed at %s is %q; want %q", after, n.ID(), got, tags["moved"])
				}
			}
			h.At(f.Nodes[3]).Small(uint64(8100+checks), "fresh")
			h.At(f.Nodes[2]).Want(http.StatusAccepted, http.MethodDelete, "/manifests/fresh", nil)
			tags["fresh"] = ""
			for _, n := range f.Nodes {
				if got := h.At(n).Resolved("fresh"); got != "" {
					t.Errorf("after %s a deleted tag at %s is %q", after, n.ID(), got)
				}
			}
		}
		check("the start")
		refuseWhileItWorks(t, f.Nodes[1])

		var backup bytes.Buffer
		if _, err := f.Nodes[3].Admin().BackUpCatalog(t.Context(), &backup); err != nil {
			t.Fatalf("backup: %v", err)
		}
		loseCatalogs(t, f, f.Nodes...)
		if _, err := f.Nodes[2].Admin().RestoreCatalog(t.Context(),
			adminapi.Restore{Backup: bytes.NewReader(backup.Bytes()[:backup.Len()-9])}); err == nil {
			t.Error("restore from a backup that was cut: no error")
		}
		if _, err := f.Nodes[2].Admin().RestoreCatalog(t.Context(), adminapi.Restore{Backup: &backup}); err != nil {
			t.Fatalf("restore: %v", err)
		}
		f.SettleCatalog(f.Nodes...)
		check("a restore from a backup")

		f.SettleCatalog(f.Nodes...) // so that the one that is left knows all
		voters, _ := f.Nodes[0].Voters()
		loseCatalogs(t, f, voters[0], voters[1])
		wantUnavailable(h.At(voters[2]), http.MethodGet, "/tags/list", nil)
		if _, err := voters[2].Admin().RestoreCatalog(t.Context(), adminapi.Restore{}); err != nil {
			t.Fatalf("restore: %v", err)
		}
		f.SettleCatalog(f.Nodes...)
		check("a restore from the last voter")
	})
}

// refuseWhileItWorks checks that a working catalog cannot be replaced without force.
func refuseWhileItWorks(t *testing.T, n *testfarm.Node) {
	t.Helper()
	admin := n.Admin()
	var backup bytes.Buffer
	if _, err := admin.BackUpCatalog(t.Context(), &backup); err != nil {
		t.Fatalf("backup: %v", err)
	}
	refused := func(what string, err error) {
		t.Helper()
		if err == nil {
			t.Errorf("%s while the catalog works: no error", what)
		}
	}
	_, err := admin.RestoreCatalog(t.Context(), adminapi.Restore{Backup: &backup})
	refused("restore from a backup", err)
	_, err = admin.RestoreCatalog(t.Context(), adminapi.Restore{})
	refused("restore", err)
	var s adminapi.CatalogStatus
	if s, err = n.Catalog(); err != nil || s.Degraded {
		t.Errorf("catalog after what was refused: %+v, %v; want it as it was", s, err)
	}
}

// When all servers lose their catalog, they found an empty one. All hosted content seems unused then.
func TestANewCatalogCollectsNoBlobsOfTheLostOne(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Hosted.Grace = time.Second
		}})
		h := testfarm.HostedAt(t, f.Nodes[0], "kept/app")
		h.PushImage("image", 8200, mib)
		var backup bytes.Buffer
		if _, err := f.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup); err != nil {
			t.Fatalf("backup: %v", err)
		}
		loseCatalogs(t, f, f.Nodes...)
		f.SettleCatalog(f.Nodes...)
		if alarms := strings.Join(f.Nodes[1].MustStatus().Alarms, "\n"); !strings.Contains(alarms, "catalog restore") {
			t.Errorf("alarms = %q; want the advice to restore", alarms)
		}
		if report, _ := f.Nodes[1].Admin().CollectGarbage(t.Context(), false); report.Blobs > 0 {
			t.Errorf("a collection has removed %d blobs; want none", report.Blobs)
		}
		if r, err := f.Nodes[2].Admin().RestoreCatalog(t.Context(), adminapi.Restore{Backup: &backup}); err != nil ||
			r.Tags != 1 {
			t.Fatalf("restore = %+v, %v; want 1 tag", r, err)
		}
		f.SettleCatalog(f.Nodes...)
		for _, n := range f.Nodes {
			if err := h.At(n).Pull("image"); err != nil {
				t.Errorf("after the restore: %v", err)
			}
		}
	})
}
