package farmtest

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	hostedpkg "github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// p2pengine must derive from an image name the repository that the registry serves under that name. Each repository
// has its own image, so the digest in the response identifies the repository.
func TestNamingAgreesWithRegistry(t *testing.T) {
	t.Run("default", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) { checkNaming(t, oci.DockerHub, oci.DefaultHostedPrefix) })
	})
	t.Run("changed", func(t *testing.T) {
		testfarm.Test(t, func(t *testing.T) { checkNaming(t, "ghcr.io", "images.corp") })
	})
}

func checkNaming(t *testing.T, defaultUpstream, prefix string) {
	f := testfarm.RolloutFarm(t, 0)
	ghcr := f.AddUpstream("ghcr.io", nil)
	n := f.Add(func(cfg *node.Config) {
		ghcr.Mirror(cfg)
		cfg.Registry.Names.Default = defaultUpstream
		cfg.Hosted.Prefix = prefix
	})
	f.SettleCatalog(n)

	paths := []string{"app", "library/app", "team/app", "org/team/app"}
	repositories := map[string]string{} // by digest
	for i, path := range paths {
		seed := uint64(2800 + 3*i)
		onGHCR, err := images.Random(t.TempDir(), seed, 2048)
		testfarm.NoError(t, err)
		testfarm.NoError(t, onGHCR.AddTo(ghcr.Hub, path, "1"))
		hosted := testfarm.HostedRepository{T: t, Node: n, Name: prefix + "/" + path}

		repositories[onGHCR.Digest.String()] = "ghcr.io/" + path
		repositories[testfarm.PutImage(t, f, seed+1, path, "1", 2048).Digest.String()] = "docker.io/" + path
		repositories[hosted.PushSmallImage(seed+2, "1").Digest.String()] = hosted.Name
	}

	orders, err := n.Admin().EngineOrders(t.Context(), p2pengineapi.Report{})
	testfarm.NoError(t, err)
	for _, address := range []string{"127.0.0.1:5000", "localhost:5000", "[::1]:5000", prefix + ":5000"} {
		for _, upstream := range []string{"", "docker.io/", "index.docker.io/", "ghcr.io/", prefix + "/"} {
			for _, path := range paths {
				path = upstream + path
				got, match := orders.Naming.Resolve(address, path)

				// The second request is from containerd, with the node as its mirror for all registries.
				for query, host := range map[string]string{"": address, "?ns=" + address: "127.0.0.1:5000"} {
					r := n.Request(t.Context(), http.MethodHead, path+"/manifests/1"+query,
						append([]string{"Host", host}, testfarm.AcceptAll...)...)
					served := repositories[r.Header.Get("Docker-Content-Digest")]
					if got.String() != served || match != p2pengineapi.Certain {
						t.Errorf("Resolve(%s, %s) = %s, %v; want certainly %q (query %q, status %d)",
							address, path, got, match, served, query, r.Status)
					}
				}
			}
		}
	}
}

// A pin reports a host on which the tag has not switched under every name (P7).
func TestPinReportsTagsThatDidNotMove(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const alias = "registry.lan:5000/farm.internal/team/app:stable"
		f := testfarm.RolloutFarm(t, 1)
		repo := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		tag := oci.Image{Repository: oci.Repository{Upstream: "farm.internal", Path: "team/app"}, Tag: "stable"}
		old := tag.At(repo.PushSmallImage(2820, "1").Digest)
		next := tag.At(repo.PushSmallImage(2821, "2").Digest)
		engine := testfarm.AttachP2pengine(t, f, f.Nodes[0])
		testfarm.RunImageCommand(t, f, imageapi.Warm, next.String(),
			imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true})

		wantFailure := func(want string) {
			t.Helper()
			time.Sleep(time.Second) // otherwise, the command could reach the node before the engine's new report
			failed := testfarm.RunImageCommand(t, f, imageapi.SetPin, next.String(), imageapi.Request{}).Failed
			if len(failed) != 1 || !strings.Contains(failed[0].Error, want) {
				t.Errorf("failed hosts = %+v; want one with %q", failed, want)
			}
		}

		// The engine has the digest only for another platform.
		engine.Change(func(r *p2pengineapi.Report) { r.Tags[tag] = next.Digest })
		wantFailure("once the engine has the image")

		engine.Change(func(r *p2pengineapi.Report) {
			r.Images[next.ByDigest()] = p2pengineapi.ImageState{Present: true}
			r.TagNames = map[string]oci.Image{tag.String(): next, alias: old}
		})
		wantFailure(alias)

		engine.Change(func(r *p2pengineapi.Report) {
			r.Tags[tag] = next.Digest
			r.TagNames = nil
			r.NoTagList = true
		})
		wantFailure("cannot list its images")
	})
}

// The node still has p2pengine's last report when the pin changes, but must not promise that the tag will move.
func TestPinReportsP2pengineThatJustStopped(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		image := testfarm.WebImageRef(testfarm.PutImage(t, f, 2825, testfarm.Web, "stable", 2048))
		image.Tag = "stable"
		testfarm.RunImageCommand(t, f, imageapi.Warm, image.String(),
			imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true})
		if _, err := f.Nodes[0].Admin().EngineOrders(t.Context(), p2pengineapi.Report{Engine: "docker"}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)

		failed := testfarm.RunImageCommand(t, f, imageapi.SetPin, image.String(), imageapi.Request{}).Failed
		if len(failed) != 1 || !strings.Contains(failed[0].Error, "p2pengine is not connected") {
			t.Errorf("failed hosts = %+v; want one whose p2pengine is not connected", failed)
		}
	})
}

func TestStatusWarnsIfAnyNameHasBlockedDigest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		old := testfarm.WebImageRef(testfarm.PutImage(t, f, 2830, testfarm.Web, "stable", 2048))
		bad := testfarm.WebImageRef(testfarm.PutImage(t, f, 2831, testfarm.Web, "stable", 2048))
		tag := oci.Image{Repository: bad.Repository, Tag: "stable"}
		testfarm.RunImageCommand(t, f, imageapi.SetBlock, tag.At(bad.Digest).String(), imageapi.Request{Reason: "bad"})

		testfarm.AttachP2pengine(t, f, f.Nodes[0]).Change(func(r *p2pengineapi.Report) {
			r.Tags[tag] = old.Digest
			r.TagNames = map[string]oci.Image{
				"127.0.0.1:5000/" + testfarm.WebStable: tag.At(old.Digest),
				tag.String():                           tag.At(bad.Digest),
			}
			r.NoTagList = true
		})
		f.Eventually("a warning that the blocked image is still tagged", func() bool {
			return strings.Contains(testfarm.WarningsOf(t, f, adminapi.WarnBlocked), "is still tagged")
		})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnEngine); !strings.Contains(got, "cannot list") {
			t.Errorf("warnings = %s; want one about the engine's image list", got)
		}
	})
}

// A report protects a hosted image under any name, but does not make the farm contact that name's registry (P12).
func TestRetentionKeepsImageReportedUnderAlias(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			all, err := auth.ParsePattern("*")
			testfarm.NoError(t, err)
			c.Hosted.Retention = []hostedpkg.Rule{{Match: all, Tags: "*", KeepTags: 1, KeepDigests: 1}}
		})
		other := f.AddUpstream("registry.lan", nil)
		repo := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		stopped := repo.PushSmallImage(2840, "stable").Digest
		running := repo.PushSmallImage(2841, "stable").Digest
		repo.PushSmallImage(2842, "stable")

		name := oci.Image{Repository: oci.Repository{Upstream: other.Name, Path: repo.Name}, Digest: running}
		testfarm.AttachP2pengine(t, f, f.Nodes[0]).Change(func(r *p2pengineapi.Report) { r.Running[name] = 1 })
		time.Sleep(time.Minute)
		testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.GarbageReport, error) {
			return f.Nodes[0].Admin().CollectGarbage(ctx, false)
		})

		repo.Want(http.StatusNotFound, http.MethodHead, "/manifests/"+stopped.String(), nil)
		testfarm.NoError(t, repo.Pull(running.String()))
		if got := other.Stats().Challenges; got > 0 {
			t.Errorf("%s received %d requests; want none", other.Name, got)
		}
	})
}

func TestCommandsSuggestNameWithoutAddress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		f.SettleCatalog(f.Nodes...)
		full := "/team/app@sha256:" + strings.Repeat("9c", 32) // error messages have a maximum length
		for name, want := range map[string]string{
			"farm.internal:5000" + full:                  "use the name farm.internal" + full,
			"farm.internal:5000/team/app:1":              "use the name farm.internal/team/app:1",
			"farm.internal:5000/app:1@9c1e55":            "use the name farm.internal/app:1@9c1e55",
			"farm.internal:5000/docker.io/nginx":         "use the name docker.io/library/nginx",
			"registry.lan:5000/farm.internal/team/app:1": "use the name farm.internal/team/app:1",
			"registry.lan:5000/team/app:1":               "setup --registry",
		} {
			if err := tryCommand(t, f.Nodes[0], imageapi.Warm, name); !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("warm %s = %v; want an error containing %q", name, err, want)
			}
		}
	})
}
