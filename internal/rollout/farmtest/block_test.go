package farmtest

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// wantBlocked checks that each node returns 403 for HEAD and GET requests to path, and reports the block reason.
func wantBlocked(t *testing.T, path string, nodes ...*testfarm.Node) {
	t.Helper()
	for _, n := range nodes {
		head := n.Request(t.Context(), http.MethodHead, path, testfarm.AcceptAll...)
		get := n.Request(t.Context(), http.MethodGet, path, testfarm.AcceptAll...)
		hasReason := bytes.Contains(get.Body, []byte(testfarm.BlockReason))
		if head.Status != http.StatusForbidden || get.Status != http.StatusForbidden || !hasReason {
			t.Errorf("requests for %s on %s: HEAD = %d, GET = %d %.200q; want 403 with the block reason",
				path, n.Name(), head.Status, get.Status, get.Body)
		}

		// Only the registry proxy changes the code, because Podman and Skopeo retry after UNSUPPORTED.
		if !bytes.Contains(get.Body, []byte(`"code":"DENIED"`)) {
			t.Errorf("GET %s on %s = %.200q; want the code DENIED", path, n.Name(), get.Body)
		}
	}
}

func wantBlockedError(t *testing.T, what string, err error) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), testfarm.BlockReason) {
		t.Errorf("%s = %v; want an error containing the block reason", what, err)
	}
}

// requestFor returns a request for the given images with the other fields that c needs.
func requestFor(c imageapi.Command, names ...string) imageapi.Request {
	q := imageapi.Request{Images: names}
	if c == imageapi.Warm || c == imageapi.SetPin {
		q.TTLSeconds = testfarm.Hour
	}
	if c == imageapi.SetBlock {
		q.Reason = "another reason"
	}
	return q
}

func tryCommand(t *testing.T, n *testfarm.Node, c imageapi.Command, image string) error {
	_, err := n.Admin().RunImageCommand(t.Context(), c, requestFor(c, image))
	return err
}

func TestBlockAppliesToAllNamesAndOperations(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Agents: 1})
		server := f.Nodes[0]
		agent := f.Nodes[2]
		ctx := t.Context()
		amd := testfarm.BuildGzipImage(t, f, "", 3600, 2048, 4096)
		arm := testfarm.RandomImage(t, 3602, "arm64")
		sibling := testfarm.BuildGzipImage(t, f, "team/sibling", 3600, 2048)
		if sibling.Layers[0].Digest != amd.Layers[0].Digest {
			t.Fatal("test images have different base layers; want a shared layer")
		}

		index, err := images.Index(amd, arm)
		testfarm.NoError(t, err)
		app := testfarm.HostedAt(t, agent, "team/app")
		app.PushSmallImage(3603, "good")
		testfarm.NoError(t,
			errors.Join(index.AddTo(f.Hub, testfarm.Web, "stable"), index.AddTo(f.Hub, "team/copy", "1")))
		testfarm.NoError(t, agent.Push(ctx, index, app.Name, "1", images.Auth{}))
		archive := testfarm.LayoutOf(t, index, "site/app:1").Tar(t)
		testfarm.ImportInto(t, f, archive, imageapi.Import{})
		byDigest := testfarm.Web + "@" + index.Digest.String()
		layer := testfarm.LayerOf("docker.io/"+byDigest, amd.Layers[1])
		testfarm.AwaitUnpacked(t, f, agent, layer)

		r := testfarm.BlockImage(t, f, testfarm.WebStable+"@"+index.Digest.String())
		if len(r.Blocks[0].Manifests) != 2 || r.Blocks[0].Incomplete || len(r.Failed) > 0 {
			t.Errorf("block = %+v; want a complete block with 2 platform manifests and no failed hosts", r)
		}

		for repo, tag := range map[string]string{
			testfarm.Web: "stable",
			"team/copy":  "1",
			app.Name:     "1",
			"site/app":   "1",
		} {
			wantBlocked(t, repo+"/manifests/"+tag, f.Nodes...)
			wantBlocked(t, repo+"/blobs/"+index.Digest.String(), f.Nodes...)
		}
		for _, m := range index.Manifests() {
			wantBlocked(t, testfarm.Web+"/manifests/"+m.Digest.String(), f.Nodes...)
			wantBlocked(t, testfarm.Web+"/blobs/"+m.Digest.String(), f.Nodes...)
		}
		testfarm.NoError(t, testfarm.PullImage(ctx, agent, "team/sibling", "1"))

		for _, c := range []imageapi.Command{imageapi.SetPin, imageapi.Warm} {
			for _, name := range []string{
				testfarm.WebStable, "team/copy:1", app.Name + ":1", testfarm.Web + ":arm@" + arm.Digest.String(),
			} {
				wantBlockedError(t, fmt.Sprint(c, " ", name), tryCommand(t, server, c, name))
			}
		}
		wantBlockedError(t, "retag", tryCommand(t, server, imageapi.Retag, app.Name+":good@"+index.Digest.String()))

		for _, n := range f.Nodes {
			r := n.Send(ctx, http.MethodPut, app.Name+"/manifests/good", bytes.NewReader(index.Raw), "Content-Type",
				index.MediaType)
			if r.Status != http.StatusForbidden || !bytes.Contains(r.Body, []byte(testfarm.BlockReason)) {
				t.Errorf("push to %s = %d %s; want 403 with the block reason", n.Name(), r.Status, r.Body)
			}
		}

		_, err = server.Admin().ImportImages(ctx, imageapi.Import{Name: "site/other"}, bytes.NewReader(archive))
		wantBlockedError(t, "import", err)
		_, err = server.Admin().ExportImages(ctx, imageapi.Export{Images: []string{byDigest}}, io.Discard)
		wantBlockedError(t, "export", err)

		backup, warnings := testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true})
		if testfarm.Untar(t, backup)[testfarm.PathInLayout(amd.Digest)] != nil ||
			!strings.Contains(fmt.Sprint(warnings), testfarm.BlockReason) {
			t.Errorf("export warnings = %q; want the blocked image to be skipped with the block reason", warnings)
		}

		_, err = testfarm.OpenLayer(t, agent, layer)
		wantBlockedError(t, "fast start", err)

		testfarm.PutImage(t, f, 3604, testfarm.Web, "stable", 2048) // move the tag to a new image
		testfarm.RunImageCommand(t, f, imageapi.Unblock, testfarm.WebStable, imageapi.Request{})
		for _, n := range f.Nodes {
			testfarm.NoError(t,
				errors.Join(testfarm.PullImage(ctx, n, "team/copy", "1"), testfarm.PullImage(ctx, n, app.Name, "1")))
		}
	})
}

// Blocking an index blocks its platform manifests only in the same repository, because an attacker can publish an
// index that lists a legitimate image.
func TestBlockOfIndexSparesItsImagesInOtherRepos(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		ctx := t.Context()
		pause := testfarm.PutImage(t, f, 4810, "library/pause", "1", 2048)
		evil := testfarm.RandomImage(t, 4811, "arm64")
		index, err := images.Index(pause, evil)
		testfarm.NoError(t, errors.Join(err, index.AddTo(f.Hub, testfarm.Web, "stable"),
			testfarm.PullImage(ctx, n, testfarm.Web, "stable")))
		testfarm.RunImageCommand(t, f, imageapi.SetPin, "pause:1", imageapi.Request{})

		if r := testfarm.BlockImage(t, f, index.Digest.String()); len(r.Unpinned) > 0 {
			t.Errorf("block removed pins %v; want none", r.Unpinned)
		}
		testfarm.NoError(t, testfarm.PullImage(ctx, n, "library/pause", "1"))
		wantBlocked(t, testfarm.Web+"/manifests/"+pause.Digest.String(), n)

		testfarm.RunImageCommand(t, f, imageapi.Unblock, pause.Digest.String(), imageapi.Request{})
		testfarm.NoError(t, testfarm.PullImage(ctx, n, testfarm.Web, pause.Digest.String()))
		wantBlocked(t, testfarm.Web+"/manifests/"+evil.Digest.String(), n)
		wantBlocked(t, testfarm.Web+"/manifests/stable", n)
	})
}

func TestBlockSurvivesUpstreamAndServerOutages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		server := f.Nodes[0]
		agent := f.Nodes[1]
		offline := f.Nodes[2]
		bad := testfarm.PutImage(t, f, 3610, testfarm.Web, "stable", 2048)
		good := testfarm.PutImage(t, f, 3611, testfarm.Web, "good", 2048)
		for _, n := range f.Nodes {
			testfarm.NoError(t, errors.Join(testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"),
				testfarm.PullImage(t.Context(), n, testfarm.Web, "good")))
		}

		// The block must remain in effect after this unrelated pin expires.
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.Web+":good", imageapi.Request{TTLSeconds: 600})
		deleted := f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusNotFound})
		offline.Stop()

		r := testfarm.BlockImage(t, f, testfarm.WebStable+"@"+bad.Digest.String())
		if r.Blocks[0].Digest.String() != bad.Digest.String() || r.Blocks[0].Incomplete {
			t.Errorf("block = %+v; want the cached digest %s", r.Blocks, bad.Digest)
		}
		offline.Start()
		wantBlocked(t, testfarm.Web+"/manifests/"+bad.Digest.String(), offline, agent, server)

		testfarm.NoError(t, f.Hub.ClearFault(deleted))
		server.Stop()
		time.Sleep(20 * time.Minute)
		f.Kill(agent)
		agent.Start()
		wantBlocked(t, testfarm.Web+"/manifests/"+bad.Digest.String(), agent, offline)
		wantBlocked(t, testfarm.Web+"/manifests/stable", agent, offline)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), agent, testfarm.Web, good.Digest.String()))
	})
}

// Blocking an image removes its pins and warm-up jobs. Inspecting the image reports the hosts that still run it.
func TestBlockRemovesPinsAndWarmupJobs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		affected := testfarm.AttachP2pengine(t, f, f.Nodes[1])
		unaffected := testfarm.AttachP2pengine(t, f, f.Nodes[2])
		good := testfarm.PutImage(t, f, 3620, testfarm.Web, "stable", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		bad := testfarm.PutImage(t, f, 3621, testfarm.Web, "stable", 2048)
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
			imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true})
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+bad.Digest.String(),
			imageapi.Request{TTLSeconds: testfarm.Hour})
		f.Eventually("the engine's pull to be scheduled", func() bool {
			return unaffected.MayPull(testfarm.WebImageRef(bad))
		})

		index, err := images.Index(bad, testfarm.RandomImage(t, 3622, "arm64"))
		testfarm.NoError(t, errors.Join(err, index.AddTo(f.Hub, testfarm.Web, "multi")))
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.Web+":multi", imageapi.Request{})
		copied := testfarm.WebImageRef(bad)
		copied.Repository.Path = "team/copy"
		affected.Change(func(r *p2pengineapi.Report) { r.Running[copied] = 1 })
		unaffected.Change(func(r *p2pengineapi.Report) { r.Running[testfarm.WebImageRef(good)] = 1 })

		if r := testfarm.BlockImage(t, f, bad.Digest.String()); len(r.Unpinned) != 2 {
			t.Errorf("block removed pins %v; want the image's pin and the index's pin", r.Unpinned)
		}
		f.Eventually("the engine's pull to be cancelled", func() bool {
			return !unaffected.MayPull(testfarm.WebImageRef(bad))
		})
		r := testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{})
		if len(r.Pins) > 0 || len(r.Blocks) != 1 {
			t.Errorf("list returned pins %v and blocks %v; want no pins and one block", r.Pins, r.Blocks)
		}
		wantBlockedError(t, "pinning the index", tryCommand(t, f.Nodes[0], imageapi.SetPin, testfarm.Web+":multi"))

		for _, name := range []string{
			bad.Digest.String(), testfarm.WebImageRef(bad).String(), "team/unknown@" + bad.Digest.String(),
		} {
			r := testfarm.RunImageCommand(t, f, imageapi.Inspect, name, imageapi.Request{})
			if !slices.Equal(r.RunsOn, []string{f.Nodes[1].ID()}) || len(r.Blocks) != 1 {
				t.Errorf("inspect %s = %+v; want one block and RunsOn = [%s]", name, r, f.Nodes[1].ID())
			}
		}

		// Later deployments and rollbacks skip the blocked digest.
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable+"@"+good.Digest.String(),
			imageapi.Request{TTLSeconds: testfarm.Hour, Hold: true})
		fixed := testfarm.PutImage(t, f, 3623, testfarm.Web, "stable", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+fixed.Digest.String(),
			imageapi.Request{})
		got := testfarm.RunImageCommand(t, f, imageapi.Previous, testfarm.WebStable,
			imageapi.Request{}).Images[0].Name.Digest
		if got != testfarm.WebImageRef(good).Digest {
			t.Errorf("rollback target = %s; want %s", got, good.Digest)
		}
	})
}

// A server that has no space for a running image stops reporting the image once it is blocked.
func TestBlockClearsImagesWithoutSpace(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) { c.Store.MaxHosted = mib })
		bad := testfarm.PutImage(t, f, 3630, testfarm.Web, "stable", 2*mib)
		testfarm.AttachP2pengine(t, f,
			f.Nodes[0]).Change(func(r *p2pengineapi.Report) { r.Running[testfarm.WebImageRef(bad)] = 1 })
		f.Eventually("the server to report insufficient space for the image", func() bool {
			return len(f.Nodes[0].MustStatus().ImagesWithoutSpace) == 1
		})

		testfarm.BlockImage(t, f, testfarm.WebStable+"@"+bad.Digest.String())
		if got := f.Nodes[0].MustStatus().ImagesWithoutSpace; len(got) > 0 {
			t.Errorf("ImagesWithoutSpace after blocking the image = %v; want none", got)
		}
	})
}

// Agents cannot block or unblock images (P12). Servers reject a block that has no valid reason.
func TestBlockRequiresServerAndValidReason(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		unknown := testfarm.Sum256([]byte("in no cache")).String()
		if r := testfarm.BlockImage(t, f, unknown); !r.Blocks[0].Incomplete {
			t.Errorf("blocking an unknown digest = %+v; want an incomplete block", r.Blocks)
		}

		for _, c := range []imageapi.Command{imageapi.SetBlock, imageapi.Unblock} {
			wantAdminStatus(t, string(c)+" on an agent", tryCommand(t, f.Nodes[1], c, unknown), http.StatusForbidden)
		}
		wantBlocked(t, testfarm.Web+"/manifests/"+unknown, f.Nodes...)

		for _, reason := range []string{"", "\x1b[2J", strings.Repeat("a", imageapi.MaxReasonBytes+1)} {
			q := imageapi.Request{Images: []string{unknown}, Reason: reason}
			_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.SetBlock, q)
			wantAdminStatus(t, fmt.Sprintf("block with reason %.10q", reason), err, http.StatusBadRequest)
		}
	})
}

func TestBlockMarkedIncompleteIfImageInTooManyRepos(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		index, err := images.Index(testfarm.RandomImage(t, 4820, "amd64"), testfarm.RandomImage(t, 4821, "arm64"))
		testfarm.NoError(t, err)

		const limit = 20
		for count := 1; count <= limit+1; count++ {
			repo := fmt.Sprintf("team/app%02d", count)
			testfarm.NoError(t, index.AddTo(f.Hub, repo, "stable"))
			testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], repo, "stable"))
			if count < limit {
				continue
			}

			b := testfarm.BlockImage(t, f, index.Digest.String()).Blocks[0]
			if want := count > limit; b.Incomplete != want || len(b.Repositories) != limit {
				t.Errorf("with %d repositories, the block covers %d and Incomplete = %t; want %d and %t",
					count, len(b.Repositories), b.Incomplete, limit, want)
			}
			testfarm.RunImageCommand(t, f, imageapi.Unblock, index.Digest.String(), imageapi.Request{})
		}
	})
}
