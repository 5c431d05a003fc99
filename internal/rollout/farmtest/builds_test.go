package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A multiBuildImage is tagged "stable" in a farm that has one server and one agent, each with a cache of 5 MiB. The
// image has three builds for amd64 and one for arm64. The attestation belongs to v3.
type multiBuildImage struct {
	*testfarm.Farm
	t                                        *testing.T
	index, plain, v3, zstd, arm, attestation *images.Image
}

func startMultiBuildImage(t *testing.T, v3Bytes int64) multiBuildImage {
	m := multiBuildImage{
		t: t,
		Farm: testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			c.Rollout.Platform = "linux/amd64"
			c.Store.MaxBytes = 5 * mib
			c.Store.Floor = 0
		}}),
	}

	build := func(seed uint64, size int64, architecture, variant string) *images.Image {
		image, err := images.Build(t.Context(), t.TempDir(), images.Spec{
			Layers:   images.RandomLayers(seed, size),
			Platform: ocispec.Platform{OS: "linux", Architecture: architecture, Variant: variant},
		})
		testfarm.NoError(t, err)
		return image
	}
	m.plain = build(3740, 300<<10, "amd64", "")
	m.v3 = build(3741, v3Bytes, "amd64", "v3")
	m.zstd = build(3742, 300<<10, "amd64", "") // like a zstd copy, it repeats the platform of an earlier entry
	m.arm = build(3743, 2048, "arm64", "")

	var err error
	m.attestation, err = images.Attestation(t.TempDir(), m.v3)
	testfarm.NoError(t, err)
	m.index, err = images.Index(m.plain, m.v3, m.zstd, m.arm, m.attestation)
	testfarm.NoError(t, err)
	testfarm.NoError(t, m.index.AddTo(m.Hub, testfarm.Web, "stable"))
	return m
}

func (m multiBuildImage) run(command imageapi.Command) {
	testfarm.RunImageCommand(m.t, m.Farm, command, testfarm.WebStable, imageapi.Request{})
}

func (m multiBuildImage) pull(build *images.Image) error {
	return testfarm.PullImage(m.t.Context(), m.Agents()[0], testfarm.Web, build.Digest.String())
}

// evictAndFail evicts all layers that are not protected, and then starts an outage.
func (m multiBuildImage) evictAndFail() {
	time.Sleep(11 * time.Minute) // no layer counts as recently used
	for seed := range uint64(4) {
		testfarm.PullAt(m.t, testfarm.Web, testfarm.PutBlob(m.t, m.Farm, 3760+seed, 3*mib/2, testfarm.Web), m.Nodes...)
	}
	m.Hub.MustFault(hub.Fault{Do: hub.Down})
}

// During an outage, an engine can pull whichever build it prefers, although no host has pulled that build (P15).
func TestOtherBuildsSurviveOutage(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		protect       func(multiBuildImage)
		hasSignatures bool
	}{
		"pinned": {func(m multiBuildImage) { m.run(imageapi.SetPin) }, true},
		"kept":   {func(m multiBuildImage) { m.run(imageapi.SetKeep) }, true},
		"running": {func(m multiBuildImage) {
			testfarm.AttachP2pengine(m.t, m.Farm, m.Agents()[0]).Change(func(report *p2pengineapi.Report) {
				report.Running[testfarm.WebImageRef(m.index)] = 1
			})
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m := startMultiBuildImage(t, 300<<10)
				c.protect(m)
				m.evictAndFail()

				for _, build := range []*images.Image{m.plain, m.v3, m.zstd, m.attestation} {
					if err := m.pull(build); err != nil {
						t.Errorf("pull of %+v during the outage = %v; want nil", build.Platform, err)
					}
				}
				if got := testfarm.UpstreamBytes(m.Farm, m.arm.Layers[0].Digest); got != 0 {
					t.Errorf("upstream sent %d bytes of the arm64 build; want 0", got)
				}

				// Podman may request the signature of the build that it has chosen.
				path := testfarm.Web + "/manifests/" + oci.SignatureTag(testfarm.WebImageRef(m.zstd).Digest)
				got := testfarm.StatusOf(t, m.Agents()[0], http.MethodGet, path, testfarm.AcceptAll...)
				if c.hasSignatures && got != http.StatusNotFound {
					t.Errorf("GET of the missing signature during the outage = %d; want 404", got)
				}
			})
		})
	}
}

// A build that no host may need must not delay a warm-up job.
func TestOtherBuildsDoNotDelayWarmup(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMultiBuildImage(t, 2048)
		testfarm.WarmAll(t, m.Farm, testfarm.WebStable, testfarm.Hour)
		time.Sleep(time.Minute)
		if got := testfarm.UpstreamBytes(m.Farm, m.v3.Layers[0].Digest); got != 0 {
			t.Errorf("upstream sent %d bytes of the v3 build for a temporary warm-up job; want 0", got)
		}

		m.Hub.MustFault(hub.Fault{Ref: m.v3.Layers[0].Digest.String(), Do: hub.Hang})
		start := time.Now()
		m.run(imageapi.SetKeep)
		testfarm.WarmAll(t, m.Farm, testfarm.WebStable, testfarm.Hour)
		testfarm.WantWithin(t, "warm-up", time.Since(start), 5*time.Second)
	})
}

// Other builds leave half of the cache to other images, and the status reports builds that do not fit. The pin still
// protects such a build once a host has pulled it.
func TestOtherBuildsUseAtMostHalfOfCache(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMultiBuildImage(t, 5*mib/2)
		m.run(imageapi.SetPin)
		time.Sleep(time.Minute)

		if got := testfarm.UpstreamBytes(m.Farm, m.v3.Layers[0].Digest); got != 0 {
			t.Errorf("upstream sent %d bytes of the v3 build; want 0", got)
		}
		listed := m.Nodes[0].MustStatus().ImagesWithoutSpace
		if len(listed) != 1 || !strings.Contains(listed[0].Reason, "other builds") {
			t.Errorf("images without space = %+v; want the pinned image, because of its other builds", listed)
		}

		testfarm.NoError(t, m.pull(m.v3))
		m.evictAndFail()
		testfarm.NoError(t, m.pull(m.plain))
		testfarm.NoError(t, m.pull(m.v3))
	})
}

// Other builds must not take the space that another image needs for its main build.
func TestOtherBuildsYieldToMainBuilds(t *testing.T) {
	t.Parallel()
	for _, command := range []imageapi.Command{imageapi.SetPin, imageapi.SetKeep} {
		t.Run(fmt.Sprint(command), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m := startMultiBuildImage(t, 3*mib/2)
				m.run(command)
				time.Sleep(15 * time.Minute)
				if got := testfarm.UpstreamBytes(m.Farm, m.v3.Layers[0].Digest); got == 0 {
					t.Fatal("upstream sent 0 bytes of the v3 build; want the whole build")
				}

				large := testfarm.PutImage(t, m.Farm, 3770, testfarm.Web, "large", 4*mib)
				testfarm.WarmAll(t, m.Farm, testfarm.Web+":large", testfarm.Hour)
				time.Sleep(5 * time.Minute)

				m.Hub.MustFault(hub.Fault{Do: hub.Down})
				testfarm.NoError(t, m.pull(large))
				testfarm.NoError(t, m.pull(m.plain))
			})
		})
	}
}

// Other builds would share the upstream link with the build that a command is waiting for.
func TestOtherBuildsWaitForMainBuild(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMultiBuildImage(t, 300<<10)
		testfarm.SlowDown(m.Farm, oci.MustDigest(m.plain.Layers[0].Digest.String()), 20<<10)
		m.run(imageapi.SetKeep)

		time.Sleep(5 * time.Second)
		if got := testfarm.UpstreamBytes(m.Farm, m.v3.Layers[0].Digest); got != 0 {
			t.Errorf("upstream sent %d bytes of the v3 build during the main download; want 0", got)
		}

		time.Sleep(time.Minute)
		m.evictAndFail()
		testfarm.NoError(t, m.pull(m.v3))
	})
}

// A build that the registry lacks cannot be pulled directly either, so it raises no alarm and affects no other build.
func TestOtherBuildsTolerateIncompleteBuild(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMultiBuildImage(t, 300<<10)
		m.Hub.MustFault(hub.Fault{Ref: m.v3.Layers[0].Digest.String(), Do: hub.Status, Status: http.StatusNotFound})
		m.run(imageapi.SetPin)
		time.Sleep(time.Minute)

		if got := m.Nodes[0].MustStatus().Alarms; len(got) > 0 {
			t.Errorf("alarms = %v; want none", got)
		}
		m.evictAndFail()
		testfarm.NoError(t, m.pull(m.zstd))
	})
}

func TestOtherBuildsRaiseAlarmAfterFailure(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMultiBuildImage(t, 300<<10)
		m.Hub.MustFault(hub.Fault{Ref: m.v3.Layers[0].Digest.String(), Do: hub.Status, Status: http.StatusBadGateway})
		m.run(imageapi.SetKeep)
		time.Sleep(5 * time.Minute)

		if got := fmt.Sprint(m.Nodes[0].MustStatus().Alarms); !strings.Contains(got, "another build") {
			t.Errorf("alarms = %s; want one about another build", got)
		}
	})
}
