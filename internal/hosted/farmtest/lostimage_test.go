package farmtest

import (
	"bytes"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A soleCopy is a farm in which only one server has the manifest of the tag "release". The other servers keep their
// quorum without that server, and one of them can take over its vote.
type soleCopy struct {
	*testfarm.Farm
	app      testfarm.HostedRepository // accessed through holder
	holder   *testfarm.Node
	manifest testfarm.Document
}

func startSoleCopy(t *testing.T, checkInterval time.Duration) *soleCopy {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Servers: 4, Agents: 1, Change: func(_ int, c *node.Config) {
		c.Replicas.Copies = 1
		c.Replicas.MinCopies = 1
		c.Replicas.CheckInterval = checkInterval
	}})
	holder := f.Nodes[0].Leader()
	s := &soleCopy{Farm: f, app: testfarm.HostedAt(t, holder, "team/app"), holder: holder}
	s.pushRelease(13600)
	return s
}

// pushRelease pushes variants of an image until the manifest is assigned to s.holder, which also receives the push.
func (s *soleCopy) pushRelease(seed uint64) {
	s.manifest = s.app.PushSmallImage(seed, "release")
	hasManifest := func(n *testfarm.Node) bool {
		_, err := os.Stat(testfarm.BlobFile(n, s.manifest.Digest))
		return err == nil
	}
	for i := 0; slices.ContainsFunc(s.Others(s.holder), hasManifest); i++ {
		s.manifest = pushVariant(s.app, s.manifest, "release", i)
	}
}

// wantRelease checks the status of a request for the tag on each node except s.holder.
func (s *soleCopy) wantRelease(method string, status int, when string) {
	s.app.T.Helper()
	for _, n := range s.Others(s.holder) {
		if r := s.app.At(n).Do(method, "/manifests/release", nil, testfarm.AcceptAll...); r.Status != status {
			s.app.T.Fatalf("%s: %s on %s = %d; want %d", when, method, n.Name(), r.Status, status)
		}
	}
}

// wantUnavailableFor checks that HEAD requests return 503 for the given time, at growing intervals.
func (s *soleCopy) wantUnavailableFor(d time.Duration) {
	s.app.T.Helper()
	for start := time.Now(); time.Since(start) < d; time.Sleep(time.Second/4 + time.Since(start)/8) {
		s.wantRelease(http.MethodHead, http.StatusServiceUnavailable, "after "+time.Since(start).String())
	}
}

func removeNode(t *testing.T, f *testfarm.Farm, at, gone *testfarm.Node) {
	t.Helper()
	f.Eventually("RemoveNode to succeed", func() bool {
		_, err := at.Admin().RemoveNode(t.Context(), gone.ID())
		return err == nil
	})
}

// A pipeline may overwrite a release if HEAD returns 404, so a server that may return must cause 503.
func TestLostImageNotInferredFromOutage(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name     string
		duration time.Duration
		fault    func(s *soleCopy) (repair func())
	}{
		{"reboot", 20 * time.Second, func(s *soleCopy) func() {
			s.holder.Stop()
			return s.holder.Start
		}},
		{"power cut", testsize.Pick(time.Minute, 12*time.Minute), func(s *soleCopy) func() {
			s.CutPower(s.holder)
			return s.holder.Start
		}},
		{"partition", time.Minute, func(s *soleCopy) func() {
			for _, n := range s.Others(s.holder) {
				s.Network.Partition(n.Host, s.holder.Host)
			}
			return s.Network.Heal
		}},
		{"farm restarts without the server", time.Minute, func(s *soleCopy) func() {
			s.CutPower(s.holder)
			time.Sleep(time.Minute)
			s.CutPower(s.Others(s.holder)...)
			for _, n := range s.Others(s.holder) {
				n.Start()
			}
			return s.holder.Start
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				s := startSoleCopy(t, 2*time.Second)
				time.Sleep(10 * time.Second)

				repair := c.fault(s)
				s.wantUnavailableFor(c.duration)

				repair()
				for end := time.Now().Add(30 * time.Second); time.Now().Before(end); time.Sleep(time.Second / 4) {
					r := s.app.At(s.Agents()[0]).Do(http.MethodHead, "/manifests/release", nil)
					if r.Status == http.StatusNotFound {
						t.Fatal("HEAD while the server returns = 404; want 200 or 503")
					}
				}
				s.Settle()
				s.wantRelease(http.MethodHead, http.StatusOK, "after the server returned")
			})
		})
	}
}

// The last inventory check is out of date in both cases, because the only copy arrived after it.
func TestLostImageNotInferredFromOldCheck(t *testing.T) {
	const interval = time.Minute
	t.Parallel()

	t.Run("new image", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			s := startSoleCopy(t, interval)
			time.Sleep(interval + 10*time.Second)

			s.pushRelease(13601)
			s.holder.Stop()
			s.wantUnavailableFor(time.Minute)
		})
	})

	t.Run("restored image", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			s := startSoleCopy(t, interval)
			s.holder.Stop()
			testfarm.NoError(t, os.Remove(testfarm.BlobFile(s.holder, s.manifest.Digest)))
			s.holder.Start()
			time.Sleep(2*interval + 10*time.Second)
			s.wantRelease(http.MethodHead, http.StatusNotFound, "after the loss")

			// Until the next check, the other servers have an inventory that lacks the manifest.
			s.app.Put(s.manifest, "release")
			for _, n := range s.Others(s.holder) {
				s.Network.Partition(n.Host, s.holder.Host)
			}
			s.wantUnavailableFor(time.Minute)
		})
	})
}

func TestLostImageCanBePushedAfterNodeRemoval(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		s := startSoleCopy(t, 2*time.Second)
		server := s.Others(s.holder)[0]
		agent := s.Agents()[0]
		s.CutPower(s.holder)
		removeNode(t, s.Farm, server, s.holder)
		time.Sleep(20 * time.Second)

		s.wantRelease(http.MethodHead, http.StatusNotFound, "after node rm")
		s.wantRelease(http.MethodGet, http.StatusServiceUnavailable, "after node rm")
		s.app.At(agent).Want(http.StatusNotFound, http.MethodHead, "/manifests/"+s.manifest.Digest.String(), nil)

		// An export that skipped the image would replace the last good backup.
		_, err := server.Admin().ExportImages(t.Context(), imageapi.Export{Hosted: true}, io.Discard)
		if err == nil || !strings.Contains(err.Error(), "no reachable node has the manifest") {
			t.Errorf("export with a lost image = %v; want an error about its manifest", err)
		}

		s.app.At(agent).PushSmallImage(13602, "release")
		testfarm.NoError(t, s.app.At(server).Pull("release"))
	})
}

// A removed server that returns may have received the image, so it counts again.
func TestLostImageWaitsForReturnedServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		s := startSoleCopy(t, 2*time.Second)
		s.CutPower(s.holder)
		removeNode(t, s.Farm, s.Others(s.holder)[0], s.holder)
		time.Sleep(20 * time.Second)
		s.wantRelease(http.MethodHead, http.StatusNotFound, "after node rm")

		s.holder.Start()
		s.Settle()
		s.CutPower(s.holder)
		s.wantUnavailableFor(time.Minute)
	})
}

func TestLostImageAfterCatalogOnlyRestore(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		old := f.Nodes[0]
		app := testfarm.HostedAt(t, f.Nodes[1], "team/app")
		app.PushSmallImage(13610, "lost")
		app.PushSmallImage(13611, "cached")
		testfarm.NoError(t, app.Pull("cached"))
		var backup bytes.Buffer
		_, err := old.Admin().BackUpCatalog(t.Context(), &backup)
		testfarm.NoError(t, err)

		f.CutPower(old)
		server := f.Replace(old, f.AddHost(), func(c *node.Config) { c.Hosted.Grace = time.Minute })
		time.Sleep(2 * time.Minute)
		testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: &backup, Force: true})
		app.Want(http.StatusServiceUnavailable, http.MethodHead, "/manifests/lost", nil)

		removeNode(t, f, server, old)
		time.Sleep(10 * time.Second)
		for _, n := range f.Nodes {
			app.At(n).Want(http.StatusNotFound, http.MethodHead, "/manifests/lost", nil)
		}

		// No server has a replica of this image, but the agent has all of it.
		app.Want(http.StatusOK, http.MethodHead, "/manifests/cached", nil)
		testfarm.NoError(t, app.Pull("cached"))

		for _, tag := range []string{"lost", "cached"} {
			_, err := server.Admin().RunImageCommand(t.Context(), imageapi.Remove,
				imageapi.Request{Images: []string{app.Name + ":" + tag}})
			testfarm.NoError(t, err)
		}
		time.Sleep(2 * time.Minute)
		collect(t, server, false)
		time.Sleep(10 * time.Second)
		if lost := testfarm.HostedOf(t, server).Lost; lost != 0 {
			t.Errorf("%d blobs are lost after removing the images and pruning; want 0", lost)
		}
	})
}

func TestLostImageCannotBeTagged(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1}).Nodes[0]
		app := testfarm.HostedAt(t, n, "team/app")
		withoutManifest := app.PushSmallImage(17000, "stable")
		withoutLayer := app.PushSmallImage(17001, "stable")
		withoutPlatform := indexOf(t, withoutManifest)
		app.Put(withoutPlatform, "stable")
		intact := app.PushSmallImage(17002, "stable")

		n.Stop()
		for _, d := range []oci.Digest{withoutManifest.Digest, testfarm.Sum256(testfarm.RandomBytes(17001, 700))} {
			testfarm.NoError(t, os.Remove(testfarm.BlobFile(n, d)))
		}
		n.Start()
		time.Sleep(time.Minute)

		for _, lost := range []testfarm.Document{withoutManifest, withoutLayer, withoutPlatform} {
			q := imageapi.Request{Images: []string{app.Name + ":stable@" + lost.Digest.String()}}
			_, err := n.Admin().RunImageCommand(t.Context(), imageapi.Retag, q)
			if err == nil || !strings.Contains(err.Error(), "is lost") {
				t.Errorf("retag to %s = %v; want an error about the lost image", lost.Raw, err)
			}
		}
		if got := app.Resolved("stable"); got != intact.Digest.String() {
			t.Errorf("stable resolves to %s; want %s", got, intact.Digest)
		}
	})
}

// pinImage pins the tag of app at image.
func pinImage(n *testfarm.Node, app testfarm.HostedRepository, tag string, image testfarm.Document) error {
	q := imageapi.Request{Images: []string{app.Name + ":" + tag + "@" + image.Digest.String()}}
	_, err := n.Admin().RunImageCommand(app.T.Context(), imageapi.SetPin, q)
	return err
}

func TestLostImageCannotBePinned(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1}).Nodes[0]
		app := testfarm.HostedAt(t, n, "team/app")
		lost := app.PushSmallImage(17003, "stable")
		app.Put(lost, "current")
		app.Put(lost, "pinned")
		intact := app.PushSmallImage(17004, "stable")
		testfarm.NoError(t, pinImage(n, app, "pinned", intact))

		n.Stop()
		testfarm.NoError(t, os.Remove(testfarm.BlobFile(n, testfarm.Sum256(testfarm.RandomBytes(17003, 700)))))
		n.Start()
		time.Sleep(time.Minute)

		for _, tag := range []string{"stable", "pinned"} {
			if err := pinImage(n, app, tag, lost); err == nil || !strings.Contains(err.Error(), "is lost") {
				t.Errorf("pin of %s = %v; want an error about the lost image", tag, err)
			}
			if got := app.Resolved(tag); got != intact.Digest.String() {
				t.Errorf("%s resolves to %s; want %s", tag, got, intact.Digest)
			}
		}

		testfarm.NoError(t, pinImage(n, app, "current", lost)) // the tag's digest does not change
	})
}

// A server that is unavailable may still have the image, so it must not prevent a rollback.
func TestLostImageCanBePinnedDuringOutage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Replicas.Copies = 3
		}})
		n, holder := f.Nodes[0], f.Nodes[2]
		app := testfarm.HostedAt(t, n, "team/app")
		previous := app.PushSmallImage(17005, "stable")
		app.PushSmallImage(17006, "stable")
		time.Sleep(10 * time.Second)

		f.CutPower(f.Nodes...)
		for _, other := range f.Others(holder) {
			testfarm.NoError(t, os.Remove(testfarm.BlobFile(other, testfarm.Sum256(testfarm.RandomBytes(17005, 700)))))
			other.Start()
		}
		time.Sleep(time.Minute)
		if lost := testfarm.HostedOf(t, n).Lost; lost != 1 {
			t.Fatalf("%d blobs are on no live server; want 1", lost)
		}

		testfarm.NoError(t, pinImage(n, app, "stable", previous))
	})
}
