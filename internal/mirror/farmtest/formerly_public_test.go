package farmtest

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A cached public image stays public after its repository has become private. The farm's credentials must not make a
// part of it private when a pin reads it (P7).
func TestPinKeepsFormerlyPublicImageComplete(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1}, testfarm.MirrorCredentials)
		m.Hub.SetPublic(testfarm.SecretRepo)
		platform := testfarm.PutImage(t, m.Farm, 9420, testfarm.SecretRepo, "platform", 4000)
		index := testfarm.ManifestOf(t, oci.MediaTypeOCIIndex, map[string]any{"manifests": []oci.Descriptor{{
			MediaType: platform.MediaType,
			Digest:    oci.MustDigest(platform.Digest.String()),
			Size:      int64(len(platform.Raw)),
		}}})
		_, err := m.Hub.PutManifest(testfarm.SecretRepo, "latest", index.MediaType, index.Raw)
		testfarm.NoError(t, err)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), m.Server, testfarm.SecretRepo, "latest"))

		m.restrict(testfarm.FarmUser)
		for _, n := range m.Nodes { // let the links expire
			m.whileStopped(n, func() { m.shiftRecords(n, -2*time.Hour, -2*time.Hour) })
		}

		// The agent has no links for the public image. Warming a private one makes it send the farm's pull token.
		testfarm.PutImage(t, m.Farm, 9421, testfarm.SecretRepo, "private", 4000)
		testfarm.WarmAll(t, m.Farm, testfarm.SecretRepo+":private", testfarm.Hour)

		testfarm.RunImageCommand(t, m.Farm, imageapi.SetPin, latestImage+"@"+index.Digest.String(), imageapi.Request{})
		time.Sleep(time.Minute)
		m.wantPull("latest")
	})
}
