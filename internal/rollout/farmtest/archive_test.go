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

// listed returns the kind of each image in the farm's list, by its name with the digest.
func listed(t *testing.T, f *testfarm.Farm) map[string]string {
	t.Helper()
	kinds := map[string]string{}
	for _, i := range testfarm.Operate(t, f, imageapi.List, "", imageapi.Request{}).Images {
		kinds[i.Name.String()] = i.Kind
	}
	return kinds
}

// sign adds a referrer and a signature under cosign's tag to an image. put stores them.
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

// wantReferrer fails the test unless the node lists the referrer of a subject, and serves it.
func wantReferrer(t *testing.T, n *testfarm.Node, repo string, subject, referrer *images.Image) {
	t.Helper()
	r := n.Request(t.Context(), http.MethodGet, repo+"/referrers/"+subject.Digest.String())
	if !bytes.Contains(r.Body, []byte(referrer.Digest)) {
		t.Errorf("referrers at %s = %d %s; want %s among them", n.ID(), r.Status, r.Body, referrer.Digest)
	}
	testfarm.NoError(t, testfarm.PullImage(t.Context(), n, repo, referrer.Digest.String()))
}

func TestAnImportServesAllHostsWithoutItsUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		online := testfarm.RolloutFarm(t, 1)
		amd, arm := testfarm.RandomImage(t, 9100, "amd64"), testfarm.RandomImage(t, 9101, "arm64")
		index, err := images.Index(amd, arm)
		testfarm.NoError(t, errors.Join(err, index.AddTo(online.Hub, testfarm.Web, "stable")))
		put := func(i *images.Image, tag string) error { return i.AddTo(online.Hub, testfarm.Web, tag) }
		ofIndex, indexSignature := sign(t, index, 9102, put)
		ofPlatform, platformSignature := sign(t, arm, 9103, put)
		archive, warnings := testfarm.ExportFrom(t, online, imageapi.Export{Images: []string{testfarm.WebStable}})
		if len(warnings) > 0 {
			t.Errorf("the export warns: %q", warnings)
		}

		site := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		r := testfarm.ImportInto(t, site, archive, imageapi.Import{})
		if len(r.Pins) != 1 || !r.Pins[0].Until.IsZero() || len(r.Failed) > 0 {
			t.Errorf("import = %+v; want one pin without an end, on all hosts", r)
		}
		// The server that has read the archive is lost, and a host comes that knows nothing.
		site.Nodes[0].Stop()
		site.Nodes = site.Nodes[1:]
		late := site.AddAgent(nil)
		for _, n := range site.Nodes {
			site.Eventually("a leader that answers", func() bool {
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
			wantReferrer(t, n, testfarm.Web, index, ofIndex)
			wantReferrer(t, n, testfarm.Web, arm, ofPlatform)
			if r := n.Request(t.Context(), http.MethodGet,
				testfarm.Web+"/manifests/sha256-"+amd.Digest.Encoded()+".sig"); r.Status != http.StatusNotFound {
				t.Errorf("GET of a signature that does not exist = %d; want 404", r.Status)
			}
			if r := n.Request(t.Context(), http.MethodHead,
				testfarm.Web+"/blobs/"+arm.Layers[0].Digest.String()); r.Status != http.StatusOK {
				t.Errorf("HEAD of a layer = %d; want 200", r.Status)
			}
		}
		if s := site.Hub.Stats(); s.ManifestGets+s.ManifestHeads+s.Referrers+s.TokenRequests > 0 || len(s.Blobs) > 0 {
			t.Errorf("the upstream of the site was asked: %+v", s)
		}
		site.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		if r := late.Request(t.Context(), http.MethodGet, testfarm.Web+"/tags/list"); !bytes.Contains(r.Body,
			[]byte(`"stable"`)) {
			t.Errorf("tags = %d %s; want the imported one", r.Status, r.Body)
		}
	})
}

func TestAnImportIsPinnedWarmedAndRemoved(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 2, testfarm.TagTTL(time.Millisecond), func(_ int, c *node.Config) {
			all, err := auth.ParsePattern("*")
			testfarm.NoError(t, err)
			c.Hosted.Retention = []hostedpkg.Rule{{Match: all, Tags: "*"}} // it keeps nothing
		})
		ofUpstream := testfarm.PutImage(t, f, 9110, testfarm.Web, "stable", 2048)
		testfarm.PutImage(t, f, 9111, testfarm.Web, "other", 2048)
		first, second := testfarm.RandomImage(t, 9112, "amd64"), testfarm.RandomImage(t, 9113, "amd64")
		firstName, secondName := testfarm.Web+"@"+first.Digest.String(), testfarm.Web+"@"+second.Digest.String()
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, first, testfarm.WebStable).Tar(t), imageapi.Import{})
		testfarm.WantStable(t, first, f.Nodes...)
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, second, "stable").Tar(t),
			imageapi.Import{Name: testfarm.Web, Replace: true})
		testfarm.WantStable(t, second, f.Nodes...)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, "other"))
		for range 2 { // the first run would only note the ages
			testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.GarbageReport, error) {
				return f.Nodes[0].Admin().CollectGarbage(ctx, false)
			})
		}
		kinds := listed(t, f)
		if kinds["docker.io/"+firstName] != imageapi.Imported ||
			kinds["docker.io/"+testfarm.WebStable+"@"+second.Digest.String()] != imageapi.Imported {
			t.Errorf("the list has %v; want both digests as imported", kinds)
		}

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		awaitHolders(t, f, secondName, 2)
		testfarm.WarmAll(t, f, firstName, testfarm.Hour)
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable+"@"+first.Digest.String(), imageapi.Request{})
		testfarm.WantStable(t, first, f.Nodes...)
		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Remove,
			imageapi.Request{Images: []string{firstName}})
		if err == nil || !strings.Contains(err.Error(), "unpin") {
			t.Errorf("removal of the digest that the tag went back to = %v; want a refusal", err)
		}
		backup, _ := testfarm.ExportFrom(t, f, imageapi.Export{Imported: true})
		testfarm.Operate(t, f, imageapi.Unpin, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, second, f.Nodes...)
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, second, f.Nodes...)

		testfarm.Operate(t, f, imageapi.Remove, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, ofUpstream, f.Nodes...)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, first.Digest.String()))
		testfarm.Operate(t, f, imageapi.Remove, firstName, imageapi.Request{})
		for name := range listed(t, f) {
			if strings.HasSuffix(name, first.Digest.String()) || strings.HasSuffix(name, second.Digest.String()) {
				t.Errorf("after the removal the list has %s", name)
			}
		}
		for _, gone := range []string{
			"/manifests/" + first.Digest.String(), "/manifests/" + second.Digest.String(),
			"/blobs/" + first.Layers[0].Digest.String(),
		} {
			if r := f.Nodes[1].Request(t.Context(), http.MethodGet,
				testfarm.Web+gone); r.Status != http.StatusNotFound {
				t.Errorf("GET %s after the removal = %d; want 404", gone, r.Status)
			}
		}

		testfarm.ImportInto(t, f, backup, imageapi.Import{})
		testfarm.WantStable(t, first, f.Nodes...)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, second.Digest.String()))
	})
}

func TestAnArchiveRestoresAllHostedImages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		old := testfarm.RolloutFarm(t, 1)
		app, broken := testfarm.HostedAt(t, old.Nodes[0], "team/app"), testfarm.HostedAt(t, old.Nodes[0], "team/broken")
		earlier, latest := app.PushImage("latest", 9120, 2048), app.PushImage("latest", 9121, 2*mib)
		referrer, signature := sign(t, latest, 9122, func(i *images.Image, tag string) error {
			return app.Node.Push(t.Context(), i, app.Name, tag, images.Auth{})
		})
		testfarm.HostedAt(t, old.Nodes[0], "team/same").PushImage("1", 9121, 2*mib)
		broken.Want(http.StatusAccepted, http.MethodDelete,
			"/blobs/"+broken.PushImage("1", 9123, 2048).Layers[0].Digest.String(), nil)
		archive, warnings := testfarm.ExportFrom(t, old, imageapi.Export{Hosted: true})
		if len(warnings) != 1 || !strings.Contains(warnings[0], broken.Name) {
			t.Errorf("the export warns %q; want the image without its layer", warnings)
		}

		f := testfarm.RolloutFarm(t, 2)
		app = app.At(f.Nodes[1])
		later := app.Small(9124, "latest")
		testfarm.Operate(t, f, imageapi.SetPin, app.Name+":latest", imageapi.Request{})
		_, err := f.Nodes[0].Admin().ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(archive))
		if err == nil || !strings.Contains(err.Error(), "latest (pinned)") ||
			app.Resolved(signature) != "" || app.Resolved("latest") != later.Digest.String() {
			t.Errorf("import over a pinned tag = %v; want a refusal that changes no tag", err)
		}
		testfarm.Operate(t, f, imageapi.Unpin, app.Name+":latest", imageapi.Request{})
		if r := testfarm.ImportInto(t, f, archive, imageapi.Import{Replace: true}); len(r.Pins) > 0 {
			t.Errorf("the import has pinned %v; want no pin", r.Pins)
		}
		if got := app.Resolved("latest"); got != latest.Digest.String() {
			t.Errorf("the restored tag is %s; want %s", got, latest.Digest)
		}
		same := testfarm.HostedAt(t, f.Nodes[1], "team/same")
		testfarm.NoError(t,
			errors.Join(app.Pull("latest"), app.Pull(earlier.Digest.String()), app.Pull(signature), same.Pull("1")))
		wantReferrer(t, app.Node, app.Name, latest, referrer)
		same.Want(http.StatusNotFound, http.MethodGet, "/manifests/"+referrer.Digest.String(), nil)
	})
}

func TestAnImportReplacesPinnedAndHostedTagsOnlyOnRequest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		pushed, held := app.Small(9170, "1"), app.Small(9171, "held")
		testfarm.Operate(t, f, imageapi.SetPin, app.Name+":held", imageapi.Request{})
		pinned, cached := testfarm.PutImage(t, f, 9172, testfarm.Web, "stable", 2048),
			testfarm.PutImage(t, f, 9173, testfarm.Web, "other", 2048)
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, "other"))
		next := testfarm.RandomImage(t, 9174, "amd64")
		archiveOf := func(names ...string) []byte {
			var entries []v1.Descriptor
			for _, name := range names {
				entries = append(entries, testfarm.NamedAs(next, name))
			}
			return testfarm.LayoutOf(t, next, "").WithIndex(t, entries...).Tar(t)
		}
		before := listed(t, f)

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
				t.Errorf("import over %s = %v; want the list %s", name, err, list)
			}
		}
		testfarm.WantStable(t, pinned, f.Nodes...)
		if after := listed(t, f); !maps.Equal(before, after) {
			t.Errorf("refused imports have changed the list from %v to %v", before, after)
		}

		r := testfarm.ImportInto(t, f, archiveOf(testfarm.Web+":other", testfarm.Web+":new"), imageapi.Import{})
		if len(r.Replaced) != 1 || r.Replaced[0].Old.String() != cached.Digest.String() {
			t.Errorf("the import has replaced %+v; want only the cached tag", r.Replaced)
		}
		all := archiveOf(testfarm.WebStable, app.Name+":1", app.Name+":held")
		r = testfarm.ImportInto(t, f, all, imageapi.Import{Replace: true})
		if len(r.Replaced) != 3 || r.Replaced[1].Old != pushed.Digest || r.Replaced[2].Old != held.Digest {
			t.Errorf("the import has replaced %+v; want three tags with their old digests", r.Replaced)
		}
		testfarm.WantStable(t, next, f.Nodes...)
		for _, tag := range []string{"1", "held"} {
			if got := app.At(f.Nodes[1]).Resolved(tag); got != next.Digest.String() {
				t.Errorf("the hosted tag %s is %s; want %s", tag, got, next.Digest)
			}
		}
		if r = testfarm.ImportInto(t, f, all, imageapi.Import{}); len(r.Replaced) > 0 {
			t.Errorf("the same import again has replaced %+v; want nothing", r.Replaced)
		}
	})
}

func TestABadArchiveChangesNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		old := testfarm.RandomImage(t, 9130, "amd64")
		amd := testfarm.RandomImage(t, 9131, "amd64")
		arm := testfarm.RandomImage(t, 9132, "arm64")
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, old, "").Tar(t), imageapi.Import{Name: testfarm.WebStable})
		index, err := images.Index(amd, arm)
		testfarm.NoError(t, err)
		good, layer := testfarm.LayoutOf(t, index, testfarm.WebStable), testfarm.PathInLayout(arm.Layers[0].Digest)
		whole := good.Tar(t)
		var zipped bytes.Buffer
		zip := gzip.NewWriter(&zipped)
		_, err = zip.Write(whole)
		testfarm.NoError(t, errors.Join(err, zip.Close()))
		wrongSum := slices.Clone(zipped.Bytes())
		wrongSum[len(wrongSum)-6]++
		falseSize := testfarm.NamedAs(amd, testfarm.Web+":2")
		falseSize.Size++
		withSecond := func(d v1.Descriptor) []byte {
			return good.WithIndex(t, testfarm.NamedAs(index, testfarm.WebStable), d).Tar(t)
		}
		before := listed(t, f)

		for _, c := range []struct {
			why     string
			archive []byte
			want    string
		}{
			{"no bytes", nil, "index.json is missing"},
			{"no tar file", testfarm.RandomBytes(9133, 8*mib), "not a tar file"},
			{"cut off", whole[:len(whole)/2], "is truncated"},
			{"a wrong checksum of gzip", wrongSum, "damaged"},
			{"a changed layer", good.With(layer, testfarm.RandomBytes(9134, 300<<10)).Tar(t), layer + " is damaged"},
			{"a missing layer", good.With(layer, nil).Tar(t), "lacks " + layer},
			{"a layer outside", good.With(layer, nil).With("../"+layer, good[layer]).Tar(t), "lacks " + layer},
			{"a missing platform", good.With(testfarm.PathInLayout(arm.Digest), nil).Tar(t), "--partial"},
			{"a file that only the farm has", withSecond(testfarm.NamedAs(old, testfarm.Web+":2")), "lacks"},
			{"no index", good.With("index.json", nil).Tar(t), "index.json is missing"},
			{"a false size", withSecond(falseSize), "its descriptor specifies"},
			{"a layer as a manifest", withSecond(arm.Layers[0].Descriptor), "invalid manifest"},
			{"one name twice", withSecond(testfarm.NamedAs(amd, testfarm.WebStable)), "two different images"},
			{"no repository", withSecond(testfarm.NamedAs(amd, "2")), "--name"},
			{"a bad tag", withSecond(testfarm.NamedAs(amd, testfarm.Web+":-")), "invalid tag"},
			{"an unknown registry", withSecond(testfarm.NamedAs(amd, "example.com/app:1")), "upstreams"},
			{
				"the hidden repository",
				withSecond(testfarm.NamedAs(amd, "farm.internal/"+oci.ImportPaths+"docker.io/"+testfarm.WebStable)),
				"reserved",
			},
		} {
			_, err := f.Nodes[0].Admin().ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(c.archive))
			if refused, ok := errors.AsType[*adminapi.Error](err); !ok ||
				refused.Status != http.StatusBadRequest || !strings.Contains(err.Error(), c.want) {
				t.Errorf("%s: import = %v; want status 400 with %q", c.why, err, c.want)
			}
		}
		testfarm.WantStable(t, old, f.Nodes...)
		if after := listed(t, f); !maps.Equal(before, after) {
			t.Errorf("the list has changed from %v to %v", before, after)
		}

		testfarm.ImportInto(t, f, good.With(layer, nil).Tar(t), imageapi.Import{Partial: true, Replace: true})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, "stable"))
		testfarm.ImportInto(t, f, zipped.Bytes(), imageapi.Import{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, arm.Digest.String()))
	})
}

func TestAnExportOfOnePlatformKeepsTheDigest(t *testing.T) {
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
				t.Errorf("the archive has %q; want the index and the layer of amd64 only", slices.Sorted(maps.Keys(l)))
			}
		}
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], "site/app", "1"))

		testfarm.NoError(t, f.Hub.DeleteBlob(testfarm.Web, arm.Layers[0].Digest))
		var part bytes.Buffer
		_, err = f.Nodes[0].Admin().ExportImages(t.Context(), imageapi.Export{Images: []string{testfarm.Web + ":1"}},
			&part)
		if err == nil || !strings.Contains(err.Error(), arm.Layers[0].Digest.String()) ||
			bytes.Contains(part.Bytes(), []byte("index.json")) {
			t.Errorf("export without a layer = %v; want an error that names it, and no index.json", err)
		}
	})
}

func TestAPrivateImageIsExportedWithTheFarmsCredential(t *testing.T) {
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
			if r := f.Nodes[1].Request(t.Context(), http.MethodGet,
				testfarm.SecretRepo+path); r.Status != http.StatusUnauthorized {
				t.Errorf("GET %s beside an import = %d; want 401 (warnings: %q)", path, r.Status, warnings)
			}
		}
	})
}

// Neither an agent nor a client that may push can make or change an import (P12).
func TestOnlyRootOnAServerChangesImports(t *testing.T) {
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
			if refused, ok := errors.AsType[*adminapi.Error](err); !ok || refused.Code != "not_server" {
				t.Errorf("import or export on an agent = %v; want not_server", err)
			}
		}
		testfarm.ImportInto(t, f, archive, imageapi.Import{})
		testfarm.HostedAt(t, server, "app").Small(9161, "1")
		testfarm.HostedAt(t, server, "team/app").Small(9162, "1")

		hidden, thief := oci.ImportPaths+"docker.io/"+testfarm.Web, server.DialAs(f.Attacker())
		for _, uri := range []string{
			"farm.internal/" + hidden + "/manifests/stable", hidden + "/manifests/stable?ns=farm.internal",
			testfarm.Web + "/manifests/stable",
		} {
			for _, method := range []string{http.MethodPut, http.MethodDelete} {
				direct := server.Send(ctx, method, uri, bytes.NewReader(i.Raw), "Content-Type", i.MediaType).Status
				if relayed := testfarm.PassOn(ctx, thief, "", method, "/v2/"+uri, nil); direct/100 != 4 ||
					relayed/100 != 4 {
					t.Errorf("%s %s = %d, and %d through a stolen agent; want refusals", method, uri, direct, relayed)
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
