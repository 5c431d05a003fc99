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

// loseCatalogs stops the nodes, deletes their catalog directories and restarts them. It leaves their blobs intact.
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

// The catalog can be restored from a backup after all servers lose it, and from the last voter's copy after all other
// voters lose it.
func TestRestoreCatalogFromBackupOrSurvivingVoter(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		h := testfarm.HostedAt(t, f.Nodes[0], "rebuilt/app")
		checks := 0
		tags := map[string]string{} // expected digest of each tag, or "" if the tag was deleted

		image := h.PushImage("image", 8000, mib, 5000)
		tags["image"] = image.Digest.String()
		m := h.PushSmallImage(8001, "moved")
		for i := range 5 {
			tags["moved"] = pushVariant(h.At(f.Nodes[i%4]), m, "moved", i).Digest.String()
		}

		gone := pushVariant(h, m, "gone", 100)
		h.Want(http.StatusAccepted, http.MethodDelete, "/manifests/gone", nil)
		tags["gone"] = ""

		deleted := pushVariant(h.At(f.Nodes[2]), m, "deleted", 101)
		h.At(f.Nodes[3]).Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+deleted.Digest.String(), nil)
		tags["deleted"] = ""

		recreated := pushVariant(h.At(f.Nodes[1]), m, "back", 102)
		h.Want(http.StatusAccepted, http.MethodDelete, "/manifests/back", nil)
		h.Put(recreated, "back")
		tags["back"] = recreated.Digest.String()

		check := func(after string) {
			t.Helper()
			for _, n := range f.Nodes {
				for tag, want := range tags {
					if got := h.At(n).Resolved(tag); got != want {
						t.Errorf("after %s: tag %s on %s = %q; want %q", after, tag, n.ID(), got, want)
					}
				}
				for _, ref := range []string{"image", "moved", "back", gone.Digest.String()} {
					if err := h.At(n).Pull(ref); err != nil {
						t.Errorf("pull after %s: %v", after, err)
					}
				}
				h.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/"+deleted.Digest.String(), nil,
					testfarm.AcceptAll...)
			}

			// Pushes and deletes must work immediately.
			checks++
			for i, n := range f.Nodes {
				tags["moved"] = pushVariant(h.At(n), m, "moved", 1000*checks+i).Digest.String()
				if got := h.At(f.Nodes[(i+1)%4]).Resolved("moved"); got != tags["moved"] {
					t.Errorf("after %s: tag pushed to %s resolves to %q on the next node; want %q",
						after, n.ID(), got, tags["moved"])
				}
			}

			h.At(f.Nodes[3]).PushSmallImage(uint64(8100+checks), "fresh")
			h.At(f.Nodes[2]).Want(http.StatusAccepted, http.MethodDelete, "/manifests/fresh", nil)
			tags["fresh"] = ""
			for _, n := range f.Nodes {
				if got := h.At(n).Resolved("fresh"); got != "" {
					t.Errorf("after %s: deleted tag on %s resolves to %q; want not found", after, n.ID(), got)
				}
			}
		}

		check("the initial pushes")
		checkRestoreRequiresForce(t, f.Nodes[1])

		var backup bytes.Buffer
		if _, err := f.Nodes[3].Admin().BackUpCatalog(t.Context(), &backup); err != nil {
			t.Fatalf("BackUpCatalog: %v", err)
		}

		loseCatalogs(t, f, f.Nodes...)
		truncated := bytes.NewReader(backup.Bytes()[:backup.Len()-9])
		_, err := f.Nodes[2].Admin().RestoreCatalog(t.Context(), adminapi.Restore{Backup: truncated})
		if err == nil || !strings.Contains(err.Error(), adminapi.ErrBadBackup.Error()) {
			t.Errorf("restore from a truncated backup = %v; want %v", err, adminapi.ErrBadBackup)
		}

		if _, err := f.Nodes[2].Admin().RestoreCatalog(t.Context(), adminapi.Restore{Backup: &backup}); err != nil {
			t.Fatalf("RestoreCatalog from backup: %v", err)
		}
		f.SettleCatalog(f.Nodes...)
		check("a restore from a backup")

		f.SettleCatalog(f.Nodes...) // ensure that the surviving voter is up to date
		voters, _ := f.Nodes[0].Voters()
		loseCatalogs(t, f, voters[0], voters[1])
		wantUnavailable(h.At(voters[2]), http.MethodGet, "/tags/list", nil)
		if _, err := voters[2].Admin().RestoreCatalog(t.Context(), adminapi.Restore{}); err != nil {
			t.Fatalf("RestoreCatalog from the last voter: %v", err)
		}
		f.SettleCatalog(f.Nodes...)
		check("a restore from the last voter")
	})
}

// checkRestoreRequiresForce checks that a restore without Force cannot replace a healthy catalog.
func checkRestoreRequiresForce(t *testing.T, n *testfarm.Node) {
	t.Helper()
	admin := n.Admin()
	var backup bytes.Buffer
	if _, err := admin.BackUpCatalog(t.Context(), &backup); err != nil {
		t.Fatalf("BackUpCatalog: %v", err)
	}

	wantError := func(what string, err error) {
		t.Helper()
		if err == nil || !strings.Contains(err.Error(), adminapi.ErrHasQuorum.Error()) {
			t.Errorf("%s on a healthy catalog = %v; want %v", what, err, adminapi.ErrHasQuorum)
		}
	}
	_, err := admin.RestoreCatalog(t.Context(), adminapi.Restore{Backup: &backup})
	wantError("restore from a backup", err)
	_, err = admin.RestoreCatalog(t.Context(), adminapi.Restore{})
	wantError("restore without a backup", err)

	var s adminapi.CatalogStatus
	if s, err = n.Catalog(); err != nil || s.Degraded {
		t.Errorf("Catalog() after rejected restores = %+v, %v; want a healthy catalog", s, err)
	}
}

// Garbage collection must keep all hosted blobs after every server loses its catalog, so that a restore can recover
// the images. The new, empty catalog makes these blobs appear unreferenced.
func TestGCKeepsBlobsAfterCatalogLoss(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Hosted.Grace = time.Second
		}})
		h := testfarm.HostedAt(t, f.Nodes[0], "kept/app")
		h.PushImage("image", 8200, mib)
		var backup bytes.Buffer
		if _, err := f.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup); err != nil {
			t.Fatalf("BackUpCatalog: %v", err)
		}

		loseCatalogs(t, f, f.Nodes...)
		f.SettleCatalog(f.Nodes...)
		if alarms := strings.Join(f.Nodes[1].MustStatus().Alarms, "\n"); !strings.Contains(alarms, "catalog restore") {
			t.Errorf(`alarms = %q; want them to mention "catalog restore"`, alarms)
		}

		time.Sleep(2 * time.Second) // let the grace period after the restart expire
		report, err := f.Nodes[1].Admin().CollectGarbage(t.Context(), false)
		if err != nil || report.Blobs > 0 || len(report.Nodes) != 3 {
			t.Errorf("CollectGarbage() = %+v, %v; want results from 3 servers and no blobs removed", report, err)
		}

		r, err := f.Nodes[2].Admin().RestoreCatalog(t.Context(), adminapi.Restore{Backup: &backup})
		if err != nil || r.Tags != 1 {
			t.Fatalf("RestoreCatalog() = %+v, %v; want 1 tag", r, err)
		}
		f.SettleCatalog(f.Nodes...)
		for _, n := range f.Nodes {
			if err := h.At(n).Pull("image"); err != nil {
				t.Errorf("pull after restore: %v", err)
			}
		}
	})
}
