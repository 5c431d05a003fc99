package farmtest

import (
	"net/http"
	"path"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A node that has lost its records applies old removals again. It must not delete an image that has been pulled or
// kept again since (P15).
func TestRepeatedRemovalKeepsRestoredImage(t *testing.T) {
	const name = testfarm.SecretRepo + ":2"
	for label, isKept := range map[string]bool{"pulled": false, "kept": true} {
		t.Run(label, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1})
				m.Hub.SetPublic(testfarm.SecretRepo)
				image := testfarm.PutImage(t, m.Farm, 9420, testfarm.SecretRepo, "2", 4000)
				m.wantPull("2")
				testfarm.RunImageCommand(t, m.Farm, imageapi.Remove, name, imageapi.Request{})
				time.Sleep(time.Minute)
				m.wantPull("2")

				dropRecords := func(store *blobstore.Store) { store.DropRecords() }
				if isKept { // only the plan shows that the image is needed, and only on the server
					onServer := imageapi.Request{Hosts: m.Server.Name()}
					testfarm.RunImageCommand(t, m.Farm, imageapi.SetKeep, name, onServer)
					time.Sleep(time.Minute)
					m.failUpstream(http.StatusServiceUnavailable)
					m.editStore(m.Server, dropRecords)
				}
				m.editStore(m.Agent, dropRecords)
				time.Sleep(time.Minute)

				m.editStore(m.Agent, func(store *blobstore.Store) {
					if _, err := store.Stat(oci.MustDigest(image.Layers[0].Digest.String())); err != nil {
						t.Errorf("Stat of the layer on the agent = %v; want it to be stored", err)
					}
				})
			})
		})
	}
}

// A partitioned agent renews a public link after the upstream has rejected it. That is not a new pull, so the agent
// must still apply the removal when it reconnects (P6).
func TestRemovalAppliesToRenewedLink(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1})
		m.Hub.SetPublic(testfarm.SecretRepo)
		manifest := m.Push("latest", "first")
		m.Want(http.StatusOK, "", manifest, m.Server)
		m.Network.Partition(m.Server.Host, m.Agent.Host)
		time.Sleep(time.Minute)
		m.Want(http.StatusOK, "", manifest, m.Agent)

		time.Sleep(time.Minute)
		m.restrict("alice")
		name := testfarm.SecretRepo + "@" + path.Base(manifest)
		testfarm.RunImageCommand(t, m.Farm, imageapi.Remove, name, imageapi.Request{})
		time.Sleep(record.MaxTTL)
		m.Want(http.StatusOK, "", manifest, m.Agent)
		time.Sleep(time.Minute)

		m.Network.Heal()
		m.whileStopped(m.Agent, func() {})
		time.Sleep(time.Minute)
		m.wantAnonymousError(manifest, m.Agent)
	})
}
