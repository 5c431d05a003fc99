package farmtest

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

const pinnedTag = testfarm.SecretRepo + ":1"

func inRotationFarm(t *testing.T, name string, test func(m mirrorFarm), changes ...func(*node.Config)) {
	t.Helper()
	t.Run(name, func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) {
			test(startMirrorFarm(t, testfarm.Options{Servers: testsize.Pick(2, 3), Agents: 1}, changes...))
		})
	})
}

// pinImage pins a new image and waits until the servers have stored it.
func (m mirrorFarm) pinImage() *images.Image {
	m.T.Helper()
	image := testfarm.PutImage(m.T, m.Farm, 9400, testfarm.SecretRepo, "1", 4000)
	testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, pinnedTag, imageapi.Request{})
	time.Sleep(time.Minute)
	return image
}

// rotate replaces the tokens and restores the catalog, as the Ansible role does.
func (m mirrorFarm) rotate() {
	m.T.Helper()
	m.RotateTokens()
	testfarm.RestoreCatalog(m.T, m.Farm, adminapi.Restore{PreRotation: true})
}

// deleteAll makes the upstream return 404 for all manifests and blobs.
func (m mirrorFarm) deleteAll() {
	for _, kind := range []hub.Kind{hub.Manifest, hub.Blob} {
		m.Hub.MustFault(hub.Fault{Kind: kind, Do: hub.Status, Status: http.StatusNotFound})
	}
}

func (m mirrorFarm) wantPull(reference string) {
	m.T.Helper()
	for _, n := range m.Nodes {
		if err := testfarm.PullImage(m.T.Context(), n, testfarm.SecretRepo, reference); err != nil {
			m.T.Errorf("pull on %s: %v", n.Name(), err)
		}
	}
}

func (m mirrorFarm) wantExport() {
	m.T.Helper()
	request := imageapi.Export{Images: []string{pinnedTag}}
	if _, err := m.Server.Admin().ExportImages(m.T.Context(), request, &bytes.Buffer{}); err != nil {
		m.T.Errorf("export: %v", err)
	}
}

func (m mirrorFarm) wantHidden(image *images.Image) {
	m.T.Helper()
	m.wantAnonymousError("manifests/"+image.Digest.String(), m.Nodes...)
	m.wantAnonymousError("blobs/"+image.Layers[0].Digest.String(), m.Nodes...)
}

// forgePublic marks all repository links on all nodes as public, as a compromised server could.
func (m mirrorFarm) forgePublic(image *images.Image) {
	m.T.Helper()
	for _, n := range m.Nodes {
		m.whileStopped(n, func() {
			cfg := n.Config.Store
			cfg.Dir = n.Config.DataDir
			store, err := blobstore.Open(cfg, slog.New(slog.DiscardHandler))
			testfarm.NoError(m.T, err)
			for _, kind := range []string{"manifest", "blob"} {
				for _, key := range store.RecordKeys(kind) {
					var e map[string]any
					raw, _, _ := store.Record(kind, key)
					testfarm.NoError(m.T, json.Unmarshal(raw, &e))
					e["private"], e["stamp"] = false, time.Now().AddDate(1, 0, 0).UnixNano()
					raw, err = json.Marshal(e)
					testfarm.NoError(m.T, err)
					testfarm.NoError(m.T, store.PutRecord(kind, key, raw, time.Time{}))
				}
			}
			testfarm.NoError(m.T, store.Close())
		})
	}
	m.wantPull(image.Digest.String()) // the forgery works
}

// A pinned image survives token rotations even if the upstream cannot supply it (P15).
func TestPinnedImageSurvivesTokenRotation(t *testing.T) {
	survives := func(fail func(mirrorFarm)) func(mirrorFarm) {
		return func(m mirrorFarm) {
			m.Hub.SetPublic(testfarm.SecretRepo)
			m.pinImage()
			fail(m)
			for range 2 {
				m.rotate()
				m.wantPull("1")
				m.wantExport()
			}

			time.Sleep(2 * time.Minute)
			if got := testfarm.WarningsOf(m.T, m.Farm, adminapi.WarnAlarm); got != "[]" {
				m.T.Errorf("alarms = %s; want none", got)
			}
		}
	}

	inRotationFarm(t, "deleted", survives(mirrorFarm.deleteAll))
	inRotationFarm(t, "deleted, with credentials", survives(mirrorFarm.deleteAll), testfarm.MirrorCredentials)
	inRotationFarm(t, "forbidden, with credentials", survives(func(m mirrorFarm) {
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusPreconditionFailed})
	}), testfarm.MirrorCredentials)
	inRotationFarm(t, "denied", survives(func(m mirrorFarm) { m.restrict("alice") }))
	inRotationFarm(t, "denied, with credentials", survives(func(m mirrorFarm) { m.restrict("alice") }),
		testfarm.MirrorCredentials)

	outage := survives(func(m mirrorFarm) { m.failUpstream(http.StatusServiceUnavailable) })
	inRotationFarm(t, "outage", outage)
	inRotationFarm(t, "outage, with credentials", outage, testfarm.MirrorCredentials)
}

// A pin records a public image as public even if the upstream rate-limits anonymous requests.
func TestRateLimitedPinSurvivesTokenRotation(t *testing.T) {
	inRotationFarm(t, "deleted", func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		limit := m.Hub.MustFault(
			hub.Fault{Kind: hub.Manifest, Anonymous: true, Do: hub.Status, Status: http.StatusTooManyRequests})
		m.pinImage()
		testfarm.NoError(m.T, m.Hub.ClearFault(limit))

		m.deleteAll()
		m.rotate()
		m.wantPull("1")
	}, testfarm.MirrorCredentials)
}

// Until the catalog is restored, nodes do not know that the image is pinned, and so record the upstream's 412.
func TestPinnedImageSurvivesPullBeforeRestore(t *testing.T) {
	inRotationFarm(t, "forbidden", func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		image := m.pinImage()
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusPreconditionFailed})
		m.RotateTokens()
		m.wantAnonymousError("manifests/"+image.Digest.String(), m.Nodes...)

		testfarm.RestoreCatalog(m.T, m.Farm, adminapi.Restore{PreRotation: true})
		m.wantPull("1")
	})
}

// Until the restore, a former pin directs pulls to a digest that the upstream cannot supply. The resulting records must
// not keep the servers from recovering the image (P15).
func TestPinnedImageSurvivesPullOfFormerPin(t *testing.T) {
	for name, fail := range map[string]func(mirrorFarm){
		"deleted": mirrorFarm.deleteAll,
		"denied":  func(m mirrorFarm) { m.restrict("alice") },
		"outage":  func(m mirrorFarm) { m.failUpstream(http.StatusServiceUnavailable) },
	} {
		inRotationFarm(t, name, func(m mirrorFarm) {
			m.Hub.SetPublic(testfarm.SecretRepo)
			m.pinImage()
			fail(m)
			m.RotateTokens()
			m.wantAnonymousError("manifests/1", m.Nodes...)

			testfarm.RestoreCatalog(m.T, m.Farm, adminapi.Restore{PreRotation: true})
			m.wantPull("1")
		})
	}
}

// A former pin does not reinstate the links that a compromised server has forged (P6).
func TestFormerPinExposesNoPrivateImage(t *testing.T) {
	inRotationFarm(t, "deleted", func(m mirrorFarm) {
		image := m.pinImage()
		m.forgePublic(image)
		m.deleteAll()
		m.RotateTokens()

		m.wantAnonymousError("manifests/1", m.Nodes...)
		m.wantHidden(image)
	}, testfarm.MirrorCredentials)
}

// The servers also recover the links of a platform that only an agent has pulled. The server that restores the catalog
// may be new, and the operator may rotate twice before restoring.
func TestOtherPlatformSurvivesTokenRotation(t *testing.T) {
	inRotationFarm(t, "deleted", func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		other := testfarm.RandomImage(m.T, 9401, "s390x")
		index, err := images.Index(other, testfarm.RandomImage(m.T, 9402, "amd64"))
		testfarm.NoError(m.T, err)
		testfarm.NoError(m.T, index.AddTo(m.Hub, testfarm.SecretRepo, "1"))
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, pinnedTag, imageapi.Request{})
		testfarm.NoError(m.T, testfarm.PullImage(m.T.Context(), m.Agent, testfarm.SecretRepo, "1"))
		time.Sleep(time.Minute)

		m.deleteAll()
		m.Kill(m.Server)
		m.Remove(m.Server)
		m.RotateTokens()
		fresh := m.Add(nil)
		m.RotateTokens()
		_, err = fresh.Admin().RestoreCatalog(m.T.Context(), adminapi.Restore{PreRotation: true})
		testfarm.NoError(m.T, err)
		time.Sleep(10 * time.Second)
		m.wantPull("1")
	})
}

// Links that a compromised server has forged expose no private image after a token rotation (P6).
func TestForgedLinksEndWithTokenRotation(t *testing.T) {
	for name, fail := range map[string]func(mirrorFarm){
		"pinned":          func(mirrorFarm) {},
		"pinned, deleted": mirrorFarm.deleteAll,
		"pinned, outage":  func(m mirrorFarm) { m.failUpstream(http.StatusServiceUnavailable) },
	} {
		inRotationFarm(t, name, func(m mirrorFarm) {
			image := m.pinImage()
			m.forgePublic(image)
			fail(m)
			m.rotate()
			m.wantHidden(image)
			m.wantExport()
		}, testfarm.MirrorCredentials)
	}

	inRotationFarm(t, "pinned, credentials removed", func(m mirrorFarm) {
		image := m.pinImage()
		m.forgePublic(image)
		m.removeCredentials(m.Server)
		m.rotate()
		m.wantHidden(image)
	}, testfarm.MirrorCredentials)

	inRotationFarm(t, "pinned after the forgery", func(m mirrorFarm) {
		image := m.pinImage()
		m.forgePublic(image)
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, pinnedTag, imageapi.Request{})
		m.deleteAll()
		m.rotate()
		m.wantHidden(image)
	}, testfarm.MirrorCredentials)

	inRotationFarm(t, "pinned without egress after the forgery", func(m mirrorFarm) {
		image := m.pinImage()
		m.forgePublic(image)
		m.whileStopped(m.Server, func() { m.Server.Config.Egress = node.EgressNo })
		time.Sleep(time.Minute)
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, pinnedTag, imageapi.Request{})
		m.deleteAll()
		m.rotate()
		m.wantHidden(image)
	}, testfarm.MirrorCredentials)

	inRotationFarm(t, "pinned, in a partly public repository", func(m mirrorFarm) {
		image := m.pinImage()
		m.forgePublic(image)
		m.Hub.SetPublic(testfarm.SecretRepo)
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Anonymous: true, Do: hub.Status, Status: http.StatusForbidden})
		m.rotate()
		m.wantAnonymousError("manifests/1", m.Nodes...)
	}, testfarm.MirrorCredentials)

	inRotationFarm(t, "not pinned", func(m mirrorFarm) {
		m.pinOtherImage()
		image := testfarm.PutImage(m.T, m.Farm, 9403, testfarm.SecretRepo, "1", 4000)
		m.Want(http.StatusOK, "alice", "manifests/1", m.Nodes...)
		for _, blob := range image.Blobs() {
			m.Want(http.StatusOK, "alice", "blobs/"+blob.Digest.String(), m.Nodes...)
		}
		m.forgePublic(image)

		m.rotate()
		m.wantHidden(image)
		m.failUpstream(http.StatusServiceUnavailable)
		m.wantHidden(image)
		m.wantAnonymousError("manifests/1", m.Nodes...)
	})
}

// pinOtherImage gives the catalog something to restore.
func (m mirrorFarm) pinOtherImage() {
	m.T.Helper()
	testfarm.PutImage(m.T, m.Farm, 9404, testfarm.Web, "stable", 4000)
	testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
}

func (m mirrorFarm) removeCredentials(n *testfarm.Node) {
	m.T.Helper()
	m.whileStopped(n, func() {
		testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Client.Username, u.Client.Password = "", "" })(&n.Config)
	})
}

// pinUnconfirmed pins a cached public image during an outage, so that the pin does not record that the image is public.
func (m mirrorFarm) pinUnconfirmed() *images.Image {
	m.T.Helper()
	m.Hub.SetPublic(testfarm.SecretRepo)
	image := testfarm.PutImage(m.T, m.Farm, 9400, testfarm.SecretRepo, "1", 4000)
	m.wantPull("1")

	restore := m.failUpstream(http.StatusServiceUnavailable)
	testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, pinnedTag, imageapi.Request{})
	restore()
	time.Sleep(2 * time.Minute)
	return image
}

// A pin that does not record whether its image was public counts as private. The operator can still serve the image by
// importing an export.
func TestUnconfirmedPinIsPrivateAfterTokenRotation(t *testing.T) {
	test := func(m mirrorFarm) {
		image := m.pinUnconfirmed()
		m.deleteAll()
		m.rotate()
		m.wantHidden(image)

		archive, _ := testfarm.ExportFrom(m.T, m.Farm, imageapi.Export{Images: []string{pinnedTag}})
		testfarm.ImportInto(m.T, m.Farm, archive, imageapi.Import{})
		m.wantPull("1")
	}
	inRotationFarm(t, "without credentials", test)
	inRotationFarm(t, "with credentials", test, testfarm.MirrorCredentials)
}

// An outage during the rotation does not leave a public image private once the upstream responds again.
func TestUnconfirmedPinRecoversAfterOutage(t *testing.T) {
	inRotationFarm(t, "with credentials", func(m mirrorFarm) {
		m.pinUnconfirmed()
		restore := m.failUpstream(http.StatusServiceUnavailable)
		m.rotate()
		restore()
		time.Sleep(2 * time.Minute)
		m.wantPull("1")

		m.failUpstream(http.StatusServiceUnavailable)
		m.wantPull("1")
	}, testfarm.MirrorCredentials)
}

// The restore reports which pins are public, and the links expire if the operator restores the catalog too late.
func TestFormerLinksExpireAfterOneWeek(t *testing.T) {
	testsize.Heavy(t)
	testfarm.TestFor(t, 8*24*time.Hour, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1})
		m.Hub.SetPublic(testfarm.SecretRepo)
		image := m.pinImage()
		m.deleteAll()
		m.RotateTokens()
		m.whileStopped(m.Server, func() { time.Sleep(7 * 24 * time.Hour) })

		report, err := m.Server.Admin().RestoreCatalog(t.Context(), adminapi.Restore{PreRotation: true})
		if err != nil || len(report.PublicPins) != 1 {
			t.Fatalf("RestoreCatalog() = %+v, %v; want one public pin", report, err)
		}
		time.Sleep(time.Minute)
		m.wantHidden(image)
	})
}

// The restored catalog lists earlier removals. They must not delete an image that has been pulled again since (P15).
func TestTokenRotationDoesNotRepeatRemoval(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1})
		m.Hub.SetPublic(testfarm.SecretRepo)
		m.pinImage() // gives the catalog something to restore
		testfarm.PutImage(t, m.Farm, 9410, testfarm.SecretRepo, "2", 4000)
		m.wantPull("2")
		testfarm.RunImageCommand(t, m.Farm, imageapi.Remove, testfarm.SecretRepo+":2", imageapi.Request{})
		time.Sleep(time.Minute)
		m.wantPull("2")

		m.rotate()
		time.Sleep(2 * time.Minute)
		m.Hub.Reset()
		m.wantPull("2")
		if got := m.Hub.Stats().BlobBytes; got != 0 {
			t.Errorf("the upstream sent %d bytes after the rotation; want none", got)
		}
	})
}
