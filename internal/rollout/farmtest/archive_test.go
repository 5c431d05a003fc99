package farmtest

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	hostedpkg "github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

const mib = 1 << 20

// imageKinds lists the farm's images and maps each full name, including the digest, to the image's kind.
func imageKinds(t *testing.T, f *testfarm.Farm) map[string]string {
	t.Helper()
	kinds := map[string]string{}
	for _, i := range testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{}).Images {
		kinds[i.Name.String()] = i.Kind
	}
	return kinds
}

// sign creates a referrer and a cosign-style signature tag for subject, and stores both by calling put.
func sign(
	t *testing.T, subject *images.Image, seed uint64, put func(i *images.Image, tag string) error,
) (referrer *images.Image, tag string) {
	t.Helper()
	referrer, err := images.Artifact(t.TempDir(), subject, "application/x-sbom", "text/plain", fmt.Append(nil, seed))
	testfarm.NoError(t, err)
	tag = "sha256-" + subject.Digest.Encoded() + ".sig"
	testfarm.NoError(t, errors.Join(put(referrer, ""), put(testfarm.RandomImage(t, seed, "amd64"), tag)))
	return referrer, tag
}

// wantReferrer checks that n lists referrer among the referrers of subject, and that referrer can be pulled.
func wantReferrer(t *testing.T, n *testfarm.Node, repo string, subject, referrer *images.Image) {
	t.Helper()
	r := n.Request(t.Context(), http.MethodGet, repo+"/referrers/"+subject.Digest.String())
	if !bytes.Contains(r.Body, []byte(referrer.Digest)) {
		t.Errorf("GET referrers on %s = %d %s; want a list that includes %s", n.ID(), r.Status, r.Body, referrer.Digest)
	}
	testfarm.NoError(t, testfarm.PullImage(t.Context(), n, repo, referrer.Digest.String()))
}

func TestImportedImageServedOnAllHostsWithoutUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		online := testfarm.RolloutFarm(t, 1)
		amd, arm := testfarm.RandomImage(t, 9100, "amd64"), testfarm.RandomImage(t, 9101, "arm64")
		index, err := images.Index(amd, arm)
		testfarm.NoError(t, errors.Join(err, index.AddTo(online.Hub, testfarm.Web, "stable")))
		put := func(i *images.Image, tag string) error { return i.AddTo(online.Hub, testfarm.Web, tag) }
		indexReferrer, indexSignature := sign(t, index, 9102, put)
		platformReferrer, platformSignature := sign(t, arm, 9103, put)

		archive, warnings := testfarm.ExportFrom(t, online, imageapi.Export{Images: []string{testfarm.WebStable}})
		if len(warnings) > 0 {
			t.Errorf("export warnings = %q; want none", warnings)
		}

		site := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		r := testfarm.ImportInto(t, site, archive, imageapi.Import{})
		if len(r.Pins) != 1 || !r.Pins[0].Until.IsZero() || len(r.Failed) > 0 {
			t.Errorf("import = %+v; want one permanent pin and no failed hosts", r)
		}

		// Stop the server that imported the archive, and add an agent with an empty cache.
		site.Nodes[0].Stop()
		site.Nodes = site.Nodes[1:]
		late := site.AddAgent(nil)
		for _, n := range site.Nodes {
			site.Eventually("the catalog to become available", func() bool {
				return n.Request(t.Context(), http.MethodGet, "_catalog").Status == http.StatusOK
			})
		}

		testfarm.WantStable(t, index, late)
		for _, n := range site.Nodes {
			for _, ref := range []string{
				"stable", index.Digest.String(), arm.Digest.String(), indexSignature, platformSignature,
			} {
				testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, ref))
			}
			wantReferrer(t, n, testfarm.Web, index, indexReferrer)
			wantReferrer(t, n, testfarm.Web, arm, platformReferrer)

			r := n.Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/sha256-"+amd.Digest.Encoded()+".sig")
			if r.Status != http.StatusNotFound {
				t.Errorf("GET nonexistent signature = %d; want 404", r.Status)
			}
			r = n.Request(t.Context(), http.MethodHead, testfarm.Web+"/blobs/"+arm.Layers[0].Digest.String())
			if r.Status != http.StatusOK {
				t.Errorf("HEAD imported layer = %d; want 200", r.Status)
			}
		}

		if s := site.Hub.Stats(); s.ManifestGets+s.ManifestHeads+s.Referrers+s.TokenRequests > 0 || len(s.Blobs) > 0 {
			t.Errorf("upstream stats for the importing farm = %+v; want no requests", s)
		}

		site.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		tags := late.Request(t.Context(), http.MethodGet, testfarm.Web+"/tags/list")
		if !bytes.Contains(tags.Body, []byte(`"stable"`)) {
			t.Errorf("GET /tags/list = %d %s; want it to include the imported tag", tags.Status, tags.Body)
		}
	})
}

// Imported images survive garbage collection, and can be warmed, pinned, removed and restored from a backup.
func TestImportedImageLifecycle(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 2, testfarm.TagTTL(time.Millisecond), func(_ int, c *node.Config) {
			all, err := auth.ParsePattern("*")
			testfarm.NoError(t, err)
			c.Hosted.Retention = []hostedpkg.Rule{{Match: all, Tags: "*"}} // this rule retains no images
		})
		upstreamImage := testfarm.PutImage(t, f, 9110, testfarm.Web, "stable", 2048)
		testfarm.PutImage(t, f, 9111, testfarm.Web, "other", 2048)
		first := testfarm.RandomImage(t, 9112, "amd64")
		second := testfarm.RandomImage(t, 9113, "amd64")
		firstName := testfarm.Web + "@" + first.Digest.String()
		secondName := testfarm.Web + "@" + second.Digest.String()

		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, first, testfarm.WebStable).Tar(t), imageapi.Import{})
		testfarm.WantStable(t, first, f.Nodes...)
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, second, "stable").Tar(t),
			imageapi.Import{Name: testfarm.Web, Replace: true})
		testfarm.WantStable(t, second, f.Nodes...)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, "other"))

		for range 2 { // the first garbage collection only records ages
			testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.GarbageReport, error) {
				return f.Nodes[0].Admin().CollectGarbage(ctx, false)
			})
		}
		kinds := imageKinds(t, f)
		if kinds["docker.io/"+firstName] != imageapi.Imported ||
			kinds["docker.io/"+testfarm.WebStable+"@"+second.Digest.String()] != imageapi.Imported {
			t.Errorf("image kinds = %v; want both digests to be listed as imported", kinds)
		}

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		awaitHolders(t, f, secondName, 2)
		testfarm.WarmAll(t, f, firstName, testfarm.Hour)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+first.Digest.String(),
			imageapi.Request{})
		testfarm.WantStable(t, first, f.Nodes...)

		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Remove,
			imageapi.Request{Images: []string{firstName}})
		if err == nil || !strings.Contains(err.Error(), "unpin") {
			t.Errorf("removing the pinned digest = %v; want an error that suggests unpinning it", err)
		}

		backup, _ := testfarm.ExportFrom(t, f, imageapi.Export{Imported: true})
		testfarm.RunImageCommand(t, f, imageapi.Unpin, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, second, f.Nodes...)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, second, f.Nodes...)

		testfarm.RunImageCommand(t, f, imageapi.Remove, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, upstreamImage, f.Nodes...)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, first.Digest.String()))

		testfarm.RunImageCommand(t, f, imageapi.Remove, firstName, imageapi.Request{})
		for name := range imageKinds(t, f) {
			if strings.HasSuffix(name, first.Digest.String()) || strings.HasSuffix(name, second.Digest.String()) {
				t.Errorf("image %s is still listed after it was removed", name)
			}
		}
		for _, gone := range []string{
			"/manifests/" + first.Digest.String(), "/manifests/" + second.Digest.String(),
			"/blobs/" + first.Layers[0].Digest.String(),
		} {
			r := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.Web+gone)
			if r.Status != http.StatusNotFound {
				t.Errorf("GET %s after removing the image = %d; want 404", gone, r.Status)
			}
		}

		testfarm.ImportInto(t, f, backup, imageapi.Import{})
		testfarm.WantStable(t, first, f.Nodes...)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, second.Digest.String()))
	})
}

func TestImportRestoresHostedImages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		old := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, old.Nodes[0], "team/app")
		broken := testfarm.HostedAt(t, old.Nodes[0], "team/broken")
		earlier := app.PushImage("latest", 9120, 2048)
		latest := app.PushImage("latest", 9121, 2*mib)
		referrer, signature := sign(t, latest, 9122, func(i *images.Image, tag string) error {
			return app.Node.Push(t.Context(), i, app.Name, tag, images.Auth{})
		})
		testfarm.HostedAt(t, old.Nodes[0], "team/same").PushImage("1", 9121, 2*mib)
		broken.Want(http.StatusAccepted, http.MethodDelete,
			"/blobs/"+broken.PushImage("1", 9123, 2048).Layers[0].Digest.String(), nil)

		archive, warnings := testfarm.ExportFrom(t, old, imageapi.Export{Hosted: true})
		if len(warnings) != 1 || !strings.Contains(warnings[0], broken.Name) {
			t.Errorf("export warnings = %q; want one warning about the image with a missing layer", warnings)
		}

		f := testfarm.RolloutFarm(t, 2)
		app = app.At(f.Nodes[1])
		later := app.PushSmallImage(9124, "latest")
		testfarm.RunImageCommand(t, f, imageapi.SetPin, app.Name+":latest", imageapi.Request{})
		_, err := f.Nodes[0].Admin().ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(archive))
		if err == nil || !strings.Contains(err.Error(), "latest (pinned)") ||
			app.Resolved(signature) != "" || app.Resolved("latest") != later.Digest.String() {
			t.Errorf("import over a pinned tag = %v; want a conflict error and unchanged tags", err)
		}

		testfarm.RunImageCommand(t, f, imageapi.Unpin, app.Name+":latest", imageapi.Request{})
		if r := testfarm.ImportInto(t, f, archive, imageapi.Import{Replace: true}); len(r.Pins) > 0 {
			t.Errorf("import created pins %v; want none", r.Pins)
		}
		if got := app.Resolved("latest"); got != latest.Digest.String() {
			t.Errorf("restored tag resolves to %s; want %s", got, latest.Digest)
		}

		same := testfarm.HostedAt(t, f.Nodes[1], "team/same")
		testfarm.NoError(t,
			errors.Join(app.Pull("latest"), app.Pull(earlier.Digest.String()), app.Pull(signature), same.Pull("1")))
		wantReferrer(t, app.Node, app.Name, latest, referrer)
		same.Want(http.StatusNotFound, http.MethodGet, "/manifests/"+referrer.Digest.String(), nil)
	})
}

// An import overwrites pinned and hosted tags only if Replace is set. It always overwrites cached tags.
func TestImportNeedsReplaceForPinnedOrHostedTags(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		pushed := app.PushSmallImage(9170, "1")
		held := app.PushSmallImage(9171, "held")
		testfarm.RunImageCommand(t, f, imageapi.SetPin, app.Name+":held", imageapi.Request{})
		pinned := testfarm.PutImage(t, f, 9172, testfarm.Web, "stable", 2048)
		cached := testfarm.PutImage(t, f, 9173, testfarm.Web, "other", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, "other"))

		next := testfarm.RandomImage(t, 9174, "amd64")
		archiveOf := func(names ...string) []byte {
			var entries []v1.Descriptor
			for _, name := range names {
				entries = append(entries, testfarm.NamedAs(next, name))
			}
			return testfarm.LayoutOf(t, next, "").WithIndex(t, entries...).Tar(t)
		}
		before := imageKinds(t, f)

		for name, want := range map[string]string{
			testfarm.WebStable: "pinned",
			app.Name + ":1":    "hosted",
			app.Name + ":held": "pinned",
		} {
			archive := archiveOf(name, testfarm.Web+":other", testfarm.Web+":new")
			_, err := f.Nodes[0].Admin().ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(archive))
			wantAdminStatus(t, "import over "+name, err, http.StatusConflict)
			list := fmt.Sprintf("%s (%s), docker.io/%s:other (cached)", name, want, testfarm.Web)
			if !strings.HasSuffix(fmt.Sprint(err), list) {
				t.Errorf("import over %s = %v; want an error ending in %q", name, err, list)
			}
		}
		testfarm.WantStable(t, pinned, f.Nodes...)
		if after := imageKinds(t, f); !maps.Equal(before, after) {
			t.Errorf("rejected imports changed the image list from %v to %v", before, after)
		}

		r := testfarm.ImportInto(t, f, archiveOf(testfarm.Web+":other", testfarm.Web+":new"), imageapi.Import{})
		if len(r.Replaced) != 1 || r.Replaced[0].Old.String() != cached.Digest.String() {
			t.Errorf("import replaced %+v; want only the cached tag", r.Replaced)
		}

		all := archiveOf(testfarm.WebStable, app.Name+":1", app.Name+":held")
		r = testfarm.ImportInto(t, f, all, imageapi.Import{Replace: true})
		if len(r.Replaced) != 3 || r.Replaced[1].Old != pushed.Digest || r.Replaced[2].Old != held.Digest {
			t.Errorf("import replaced %+v; want three tags with their previous digests", r.Replaced)
		}
		testfarm.WantStable(t, next, f.Nodes...)
		for _, tag := range []string{"1", "held"} {
			if got := app.At(f.Nodes[1]).Resolved(tag); got != next.Digest.String() {
				t.Errorf("hosted tag %s resolves to %s; want %s", tag, got, next.Digest)
			}
		}

		if r = testfarm.ImportInto(t, f, all, imageapi.Import{}); len(r.Replaced) > 0 {
			t.Errorf("repeated import replaced %+v; want no replacements", r.Replaced)
		}
	})
}

// The pin already matches the archive. If the import moved the stored tag, retention could delete the newer version.
func TestImportLeavesRolledBackTagAlone(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			all, err := auth.ParsePattern("*")
			testfarm.NoError(t, err)
			c.Hosted.Retention = []hostedpkg.Rule{{Match: all, Tags: "*", KeepTags: 1, KeepDigests: 1}}
		})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		older := app.PushSmallImage(9175, "stable").Digest
		archive, _ := testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true})
		newer := app.PushSmallImage(9176, "stable").Digest
		pinAt(t, f, app.Name+":stable", older)

		for _, replace := range []bool{false, true} {
			if r := testfarm.ImportInto(t, f, archive, imageapi.Import{Replace: replace}); len(r.Replaced) > 0 {
				t.Errorf("import replaced %+v; want no replacements", r.Replaced)
			}
		}

		prune(t, f)
		testfarm.RunImageCommand(t, f, imageapi.Unpin, app.Name+":stable", imageapi.Request{})
		if got := app.Resolved("stable"); got != newer.String() {
			t.Errorf("tag after the pin ended = %s; want the newer push %s", got, newer)
		}
		testfarm.NoError(t, app.Pull("stable"))
	})
}

func TestImportRejectsInvalidArchive(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		old := testfarm.RandomImage(t, 9130, "amd64")
		amd := testfarm.RandomImage(t, 9131, "amd64")
		arm := testfarm.RandomImage(t, 9132, "arm64")
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, old, "").Tar(t), imageapi.Import{Name: testfarm.WebStable})

		index, err := images.Index(amd, arm)
		testfarm.NoError(t, err)
		good := testfarm.LayoutOf(t, index, testfarm.WebStable)
		layer := testfarm.PathInLayout(arm.Layers[0].Digest)
		whole := good.Tar(t)
		var zipped bytes.Buffer
		zip := gzip.NewWriter(&zipped)
		_, err = zip.Write(whole)
		testfarm.NoError(t, errors.Join(err, zip.Close()))

		wrongSum := slices.Clone(zipped.Bytes())
		wrongSum[len(wrongSum)-6]++
		wrongSize := testfarm.NamedAs(amd, testfarm.Web+":2")
		wrongSize.Size++
		withSecond := func(d v1.Descriptor) []byte {
			return good.WithIndex(t, testfarm.NamedAs(index, testfarm.WebStable), d).Tar(t)
		}
		before := imageKinds(t, f)

		for _, c := range []struct {
			name    string
			archive []byte
			want    string
		}{
			{"empty input", nil, "index.json is missing"},
			{"not a tar file", testfarm.RandomBytes(9133, 8*mib), "not a tar file"},
			{"truncated archive", whole[:len(whole)/2], "is truncated"},
			{"invalid gzip checksum", wrongSum, "damaged"},
			{"corrupt layer", good.With(layer, testfarm.RandomBytes(9134, 300<<10)).Tar(t), layer + " is damaged"},
			{"missing layer", good.With(layer, nil).Tar(t), "lacks " + layer},
			{"path traversal", good.With(layer, nil).With("../"+layer, good[layer]).Tar(t), "lacks " + layer},
			{"missing platform", good.With(testfarm.PathInLayout(arm.Digest), nil).Tar(t), "--partial"},
			{"missing but already stored manifest", withSecond(testfarm.NamedAs(old, testfarm.Web+":2")), "lacks"},
			{"missing index", good.With("index.json", nil).Tar(t), "index.json is missing"},
			{"wrong descriptor size", withSecond(wrongSize), "its descriptor specifies"},
			{"layer listed as manifest", withSecond(arm.Layers[0].Descriptor), "invalid manifest"},
			{"duplicate name", withSecond(testfarm.NamedAs(amd, testfarm.WebStable)), "two different images"},
			{"missing repository", withSecond(testfarm.NamedAs(amd, "2")), "--name"},
			{"invalid tag", withSecond(testfarm.NamedAs(amd, testfarm.Web+":-")), "invalid tag"},
			{"unknown registry", withSecond(testfarm.NamedAs(amd, "example.com/app:1")), "--registry HOST"},
			{
				"reserved repository",
				withSecond(testfarm.NamedAs(amd, "farm.internal/"+oci.ImportPaths+"docker.io/"+testfarm.WebStable)),
				"reserved",
			},
		} {
			_, err := f.Nodes[0].Admin().ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(c.archive))
			apiErr, ok := errors.AsType[*adminapi.Error](err)
			if !ok || apiErr.Status != http.StatusBadRequest || !strings.Contains(err.Error(), c.want) {
				t.Errorf("%s: import = %v; want status 400 with %q", c.name, err, c.want)
			}
		}

		testfarm.WantStable(t, old, f.Nodes...)
		if after := imageKinds(t, f); !maps.Equal(before, after) {
			t.Errorf("rejected imports changed the image list from %v to %v", before, after)
		}

		testfarm.ImportInto(t, f, good.With(layer, nil).Tar(t), imageapi.Import{Partial: true, Replace: true})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, "stable"))
		testfarm.ImportInto(t, f, zipped.Bytes(), imageapi.Import{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, arm.Digest.String()))
	})
}

func TestExportSinglePlatformKeepsIndexDigest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		amd, arm := testfarm.RandomImage(t, 9140, "amd64"), testfarm.RandomImage(t, 9141, "arm64")
		index, err := images.Index(amd, arm)
		testfarm.NoError(t, errors.Join(err, index.AddTo(f.Hub, testfarm.Web, "1")))

		archive, _ := testfarm.ExportFrom(t, f,
			imageapi.Export{Images: []string{testfarm.Web + ":1"}, Platforms: []string{"linux/amd64"}})
		testfarm.ImportInto(t, f, archive, imageapi.Import{Name: "site/app:1"})
		again, _ := testfarm.ExportFrom(t, f, imageapi.Export{Images: []string{"site/app:1"}})
		for _, l := range []testfarm.Layout{testfarm.Untar(t, archive), testfarm.Untar(t, again)} {
			if l[testfarm.PathInLayout(index.Digest)] == nil ||
				l[testfarm.PathInLayout(amd.Layers[0].Digest)] == nil ||
				l[testfarm.PathInLayout(arm.Layers[0].Digest)] != nil {
				t.Errorf("archive files = %q; want the index and only the amd64 layer", slices.Sorted(maps.Keys(l)))
			}
		}
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], "site/app", "1"))

		testfarm.NoError(t, f.Hub.DeleteBlob(testfarm.Web, arm.Layers[0].Digest))
		var part bytes.Buffer
		_, err = f.Nodes[0].Admin().ExportImages(t.Context(), imageapi.Export{Images: []string{testfarm.Web + ":1"}},
			&part)
		if err == nil || !strings.Contains(err.Error(), arm.Layers[0].Digest.String()) ||
			bytes.Contains(part.Bytes(), []byte("index.json")) {
			t.Errorf("export with a missing layer = %v; want an error containing its digest, and no index.json", err)
		}
	})
}

// Docker Hub counts manifest GET requests against its pull limit, so an export must not send them for missing tags.
func TestExportGetsEachManifestOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		index, err := images.Index(testfarm.RandomImage(t, 9142, "amd64"), testfarm.RandomImage(t, 9143, "arm64"))
		testfarm.NoError(t, errors.Join(err, index.AddTo(f.Hub, testfarm.Web, "stable")))

		_, warnings := testfarm.ExportFrom(t, f, imageapi.Export{Images: []string{testfarm.WebStable}})
		if gets := f.Hub.Stats().ManifestGets; gets != 3 || len(warnings) > 0 {
			t.Errorf("export sent %d manifest GETs, warnings = %q; want 3 and no warnings", gets, warnings)
		}
	})
}

// Some registries, such as nvcr.io, reject the referrers API but serve cosign's tags.
func TestExportKeepsCosignTagsWithoutReferrers(t *testing.T) {
	t.Parallel()
	for status, wantSignatures := range map[int]bool{
		http.StatusUnauthorized:       true,
		http.StatusForbidden:          true,
		http.StatusServiceUnavailable: false, // an outage must not delay the export once for each manifest
	} {
		t.Run(http.StatusText(status), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.RolloutFarm(t, 1)
				platform := testfarm.RandomImage(t, 9144, "amd64")
				index, err := images.Index(platform)
				testfarm.NoError(t, errors.Join(err, index.AddTo(f.Hub, testfarm.Web, "stable")))
				put := func(i *images.Image, tag string) error { return i.AddTo(f.Hub, testfarm.Web, tag) }
				_, indexSignature := sign(t, index, 9145, put)
				_, platformSignature := sign(t, platform, 9146, put)
				f.Hub.MustFault(hub.Fault{Kind: hub.Referrers, Do: hub.Status, Status: status})

				archive, warnings := testfarm.ExportFrom(t, f, imageapi.Export{Images: []string{testfarm.WebStable}})
				if len(warnings) != 1 || !strings.Contains(warnings[0], "may be missing") {
					t.Errorf("export warnings = %q; want one about missing referrers", warnings)
				}

				names := testfarm.Untar(t, archive)["index.json"]
				for _, tag := range []string{indexSignature, platformSignature} {
					if got := bytes.Contains(names, []byte(tag)); got != wantSignatures {
						t.Errorf("archive contains %s = %t; want %t", tag, got, wantSignatures)
					}
				}
			})
		})
	}
}

// A private image is exported with the farm's credentials. Importing it does not expose the rest of its repository.
func TestImportOfPrivateImageKeepsRestOfRepoPrivate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 2, true, nil)
		f.SettleCatalog(f.Nodes...)
		i := testfarm.PutImage(t, f, 9150, testfarm.SecretRepo, "1", mib)
		referrer, _ := sign(t, i, 9151, func(i *images.Image, tag string) error {
			return i.AddTo(f.Hub, testfarm.SecretRepo, tag)
		})

		archive, warnings := testfarm.ExportFrom(t, f, imageapi.Export{Images: []string{testfarm.SecretRepo + ":1"}})
		other := testfarm.PutImage(t, f, 9152, testfarm.SecretRepo, "2", 2048)
		testfarm.ImportInto(t, f, archive, imageapi.Import{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.SecretRepo, "1"))
		wantReferrer(t, f.Nodes[1], testfarm.SecretRepo, i, referrer)

		testfarm.WarmAll(t, f, testfarm.SecretRepo+":2", testfarm.Hour)
		for _, path := range []string{
			"/manifests/2", "/manifests/" + other.Digest.String(), "/blobs/" + other.Layers[0].Digest.String(),
			"/tags/list",
		} {
			r := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+path)
			if r.Status != http.StatusUnauthorized {
				t.Errorf("anonymous GET %s = %d; want 401 (export warnings: %q)", path, r.Status, warnings)
			}
		}
	})
}

// Neither an agent nor a client with push permission can create or modify imported images (P12).
func TestImportAllowedOnlyForOperatorOnServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server := f.Nodes[0]
		agent := f.Nodes[1]
		ctx := t.Context()
		i := testfarm.RandomImage(t, 9160, "amd64")
		archive := testfarm.LayoutOf(t, i, testfarm.WebStable).Tar(t)

		_, importErr := agent.Admin().ImportImages(ctx, imageapi.Import{}, bytes.NewReader(archive))
		_, exportErr := agent.Admin().ExportImages(ctx, imageapi.Export{Hosted: true}, io.Discard)
		for _, err := range []error{importErr, exportErr} {
			if apiErr, ok := errors.AsType[*adminapi.Error](err); !ok || apiErr.Code != "not_server" {
				t.Errorf("import or export on an agent = %v; want not_server", err)
			}
		}

		testfarm.ImportInto(t, f, archive, imageapi.Import{})
		testfarm.HostedAt(t, server, "app").PushSmallImage(9161, "1")
		testfarm.HostedAt(t, server, "team/app").PushSmallImage(9162, "1")

		hidden := oci.ImportPaths + "docker.io/" + testfarm.Web
		attacker := server.DialAs(f.Attacker())
		for uri, want := range map[string]int{
			"farm.internal/" + hidden + "/manifests/stable": http.StatusBadRequest,
			hidden + "/manifests/stable?ns=farm.internal":   http.StatusBadRequest,
			testfarm.Web + "/manifests/stable":              http.StatusForbidden,
		} {
			for _, method := range []string{http.MethodPut, http.MethodDelete} {
				direct := server.Send(ctx, method, uri, bytes.NewReader(i.Raw), "Content-Type", i.MediaType).Status
				relayed := testfarm.RelayRequest(ctx, attacker, "", method, "/v2/"+uri, i.Raw)
				if direct != want || relayed != want {
					t.Errorf("%s %s = %d directly and %d via a compromised agent; want %d for both",
						method, uri, direct, relayed, want)
				}
			}
		}

		testfarm.WantStable(t, i, f.Nodes...)
		const want = `{"repositories":["farm.internal/app","farm.internal/team/app"]}`
		if r := server.Request(ctx, http.MethodGet, "_catalog?n=2"); string(r.Body) != want {
			t.Errorf("_catalog = %s; want %s", r.Body, want)
		}
	})
}

// damageLayer changes one byte of a stored layer without changing the file's size.
func damageLayer(t *testing.T, n *testfarm.Node, layer images.Blob) {
	t.Helper()
	path := testfarm.BlobFile(n, oci.MustDigest(layer.Digest.String()))
	data, err := os.ReadFile(path)
	testfarm.NoError(t, err)
	data[len(data)/2]++
	testfarm.NoError(t, errors.Join(os.Chmod(path, 0o600), os.WriteFile(path, data, 0o600)))
}

func TestExportRepairsDamagedLayer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 2)
		layer := testfarm.HostedAt(t, f.Nodes[0], "team/app").PushImage("1", 13580, 3*mib).Layers[0]
		damageLayer(t, f.Nodes[0], layer)

		archive, _ := testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true})
		got := testfarm.Sum256(testfarm.Untar(t, archive)[testfarm.PathInLayout(layer.Digest)])
		if got.String() != layer.Digest.String() {
			t.Errorf("the exported layer has the digest %s; want %s", got, layer.Digest)
		}
	})
}

func TestExportFailsWithoutIntactLayer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		layer := testfarm.HostedAt(t, f.Nodes[0], "team/app").PushImage("1", 13581, 3*mib).Layers[0]
		damageLayer(t, f.Nodes[0], layer)

		for range 2 { // the first export leaves a partial blob
			var part bytes.Buffer
			_, err := f.Nodes[0].Admin().ExportImages(t.Context(), imageapi.Export{Hosted: true}, &part)
			if !strings.Contains(fmt.Sprint(err), "team/app:1@") || bytes.Contains(part.Bytes(), []byte("index.json")) {
				t.Errorf("export with a damaged layer = %v; want the image's name, and no index.json", err)
			}
		}
	})
}
