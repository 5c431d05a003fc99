package farmtest

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

func tryCommand(t *testing.T, n *testfarm.Node, c imageapi.Command, names ...string) (imageapi.Result, error) {
	r, err := n.Admin().RunImageCommand(t.Context(), c, imageapi.Request{Images: names})
	return r.Result, err
}

func runCommand(t *testing.T, f *testfarm.Farm, c imageapi.Command, names ...string) imageapi.Result {
	t.Helper()
	r, err := tryCommand(t, f.Nodes[0], c, names...)
	if err != nil {
		t.Fatalf("%s %s = %v; want nil", c, names, err)
	}
	return r
}

func deletedTags(t *testing.T, f *testfarm.Farm) string {
	t.Helper()
	var tags []string
	for _, d := range runCommand(t, f, imageapi.ListDeleted).Deleted {
		tags = append(tags, d.Name.Tag)
	}
	return strings.Join(slices.Sorted(slices.Values(tags)), " ")
}

func layerOf(i *images.Image) oci.Digest { return oci.MustDigest(i.Layers[0].Digest.String()) }

func hasFile(n *testfarm.Node, d oci.Digest) bool {
	_, err := os.Stat(testfarm.BlobFile(n, d))
	return err == nil
}

// wantUnreadable checks that none of the nodes serves the image's manifest or layer from the repository.
func wantUnreadable(t *testing.T, repo string, i *images.Image, nodes ...*testfarm.Node) {
	t.Helper()
	for _, n := range nodes {
		for _, path := range []string{"/manifests/" + i.Digest.String(), "/blobs/" + layerOf(i).String()} {
			for _, method := range []string{http.MethodGet, http.MethodHead} {
				r := n.Request(t.Context(), method, repo+path, testfarm.AcceptAll...)
				if r.Err != nil || r.Status < http.StatusBadRequest {
					t.Errorf("%s %s%s on %s = %d, %v; want an error status",
						method, repo, path, n.Name(), r.Status, r.Err)
				}
			}
		}
	}
}

func TestDeletedImageIsNotServedOrMounted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		agent := f.Agents()[0]
		app := testfarm.HostedAt(t, agent, "team/app")
		app.PushSmallImage(19000, "other")
		image := app.PushImage("1", 19001, 5000)
		testfarm.NoError(t, app.Pull("1"))
		follower := f.Others(agent.Leader())[0]
		app.At(follower).Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+image.Digest.String(), nil)

		wantUnreadable(t, app.Name, image, f.Nodes...)
		mount := "/blobs/uploads/?mount=" + layerOf(image).String()
		for _, from := range []string{"", "&from=" + app.Name} {
			app.At(follower).Want(http.StatusAccepted, http.MethodPost, mount+from, nil)
		}
		app.Want(http.StatusNotFound, http.MethodPut, "/manifests/1", bytes.NewReader(image.Raw),
			"Content-Type", image.MediaType)

		name := app.Name + "@" + image.Digest.String()
		admin := f.Nodes[0].Admin()
		if _, err := admin.ExportImages(t.Context(), imageapi.Export{Images: []string{name}}, io.Discard); err == nil {
			t.Error("export of a deleted image succeeded; want an error")
		}
		archive, _ := testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true, Imported: true})
		layerFile := testfarm.PathInLayout(image.Layers[0].Digest)
		if testfarm.Untar(t, archive)[layerFile] != nil {
			t.Error("the export of all images has a deleted layer; want only live images")
		}

		layout := testfarm.LayoutOf(t, image, app.Name+":1")
		delete(layout, layerFile)
		if _, err := admin.ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(layout.Tar(t))); err == nil {
			t.Error("import of an archive that lacks a deleted layer succeeded; want an error")
		}
		if _, err := tryCommand(t, f.Nodes[0], imageapi.SetPin, app.Name+":1@"+image.Digest.String()); err == nil {
			t.Error("pin of a deleted image succeeded; want an error")
		}
		wantUnreadable(t, app.Name, image, agent)

		runCommand(t, f, imageapi.Restore, app.Name+"@"+image.Digest.Encoded()[:8])
		testfarm.NoError(t, app.Pull("1"))
	})
}

// Without a quorum, nodes fall back to the repository links that they have cached.
func TestDeletedImageIsNotServedWithoutQuorum(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		servers, informed, absent := f.Servers(), f.Agents()[0], f.Agents()[1]
		app := testfarm.HostedAt(t, servers[0], "team/app")
		image := app.PushImage("1", 19010, 5000)
		for _, n := range f.Nodes {
			testfarm.NoError(t, app.At(n).Pull("1"))
		}
		absent.Stop()
		runCommand(t, f, imageapi.Remove, app.Name+":1")
		time.Sleep(5 * time.Second)
		absent.Start()
		f.Settle()
		f.SettleCatalog(f.Nodes...)

		f.Kill(servers[1:]...)
		wantUnreadable(t, app.Name, image, servers[0], absent)
		f.Kill(servers[0])
		wantUnreadable(t, app.Name, image, informed)
	})
}

func TestDeletedImportIsNotServedUntilRestored(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const repo = "docker.io/library/tool"
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		image := testfarm.RandomImage(t, 19020, "amd64")
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, image, repo+":1").Tar(t), imageapi.Import{})
		other := testfarm.RandomImage(t, 19021, "amd64")
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, other, repo+":2").Tar(t), imageapi.Import{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], repo, "1"))

		runCommand(t, f, imageapi.Remove, repo+":1")
		wantUnreadable(t, repo, image, f.Nodes...)
		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		wantUnreadable(t, repo, image, f.Nodes...)

		if r := runCommand(t, f, imageapi.Restore, repo+":1"); len(r.Pins) != 1 {
			t.Errorf("pins after the restore = %v; want the import's pin", r.Pins)
		}
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], repo, "1"))

		runCommand(t, f, imageapi.Erase, repo+":1")
		for _, n := range f.Nodes {
			if hasFile(n, layerOf(image)) {
				t.Errorf("%s still has the layer of the erased import", n.Name())
			}
		}
	})
}

// A client skips the upload of a layer that the repository has. Its push must succeed although the only image with that
// layer is deleted before the manifest arrives, even at another server.
func TestPushSurvivesDeletionOfSharedLayer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		old := app.PushImage("old", 19030, 5000)
		for _, b := range old.Blobs() {
			app.At(f.Nodes[1]).Want(http.StatusOK, http.MethodHead, "/blobs/"+b.Digest.String(), nil)
		}
		runCommand(t, f, imageapi.Remove, app.Name+":old")

		pushVariant(app.At(f.Nodes[2]), testfarm.Document{MediaType: old.MediaType, Raw: old.Raw}, "new", 1)
		testfarm.NoError(t, app.Pull("new"))
	})
}

func TestPushFreesOldestDeletions(t *testing.T) {
	for name, isDiskFull := range map[string]bool{"hosted.max_size": false, "full disk": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const room = 3*mib + mib/2
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
					c.Store.MinFreeBytes = 1
					c.Store.MinFreeFloor = 1
					c.Store.MinFreeHosted = 1
					if !isDiskFull {
						c.Store.MaxHosted = room
					}
				}})
				for _, n := range f.Nodes {
					if isDiskFull {
						n.Disk.Resize(room)
					}
				}

				app := testfarm.HostedAt(t, f.Nodes[1], "team/app")
				push := func(tag string, seed uint64) oci.Digest { // one blob at a time, because each reserves 1 MiB
					layer := app.Blob(testfarm.RandomBytes(seed, mib))
					content := map[string]any{"config": app.Blob([]byte("{}")), "layers": []oci.Descriptor{layer}}
					app.Put(testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, content), tag)
					return layer.Digest
				}
				for i, tag := range []string{"a", "b", "c"} {
					push(tag, 19040+uint64(i))
				}
				for _, tag := range []string{"b", "a", "c"} {
					runCommand(t, f, imageapi.Remove, app.Name+":"+tag)
					time.Sleep(time.Second)
				}

				if r := putLayer(app, 19044, 4*mib-1000); r.Status != http.StatusInsufficientStorage {
					t.Errorf("push of a layer that can never fit = %d; want 507", r.Status)
				}
				if got := deletedTags(t, f); got != "a b c" {
					t.Errorf("deleted images after the hopeless push = %q; want all three", got)
				}

				layer := push("new", 19045)
				if got := deletedTags(t, f); got != "a c" {
					t.Errorf("deleted images = %q; want all but the oldest deletion, b", got)
				}
				for _, n := range f.Nodes {
					f.Eventually("each server to have a replica", func() bool { return hasFile(n, layer) })
				}
				runCommand(t, f, imageapi.Restore, app.Name+":a", app.Name+":c")
				testfarm.NoError(t, app.Pull("a"))
			})
		})
	}
}

func TestDeletedImageStaysReplicated(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) { c.Hosted.Grace = 0 }})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		image := app.PushImage("1", 19050, 5000)
		runCommand(t, f, imageapi.Remove, app.Name+":1")
		want := image.Config.Size + image.Layers[0].Size + int64(len(image.Raw))
		if c := collect(t, f.Nodes[0], false); c.Blobs != 0 || c.DeletedBytes != want {
			t.Errorf("prune = %+v; want no removed blobs and %d bytes of deleted images", c, want)
		}

		emptied := f.Nodes[2]
		emptied.Stop()
		testfarm.NoError(t, os.Remove(testfarm.BlobFile(emptied, layerOf(image))))
		emptied.Start()
		f.Eventually("the server to fetch its replica again", func() bool { return hasFile(emptied, layerOf(image)) })
	})
}

func TestEraseRemovesAllCopies(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		secret := app.PushImage("secret", 19060, 5000)
		old := app.PushImage("old", 19061, 5000)
		runCommand(t, f, imageapi.Remove, app.Name+":old")
		for _, n := range f.Agents() {
			testfarm.NoError(t, app.At(n).Pull("secret"))
			testfarm.AwaitBlobs(f, n, secret)
		}
		absent := f.Agents()[1]
		absent.Stop()

		runCommand(t, f, imageapi.Erase, app.Name+":secret")
		for _, n := range f.Others(absent) {
			if hasFile(n, layerOf(secret)) {
				t.Errorf("%s still has the erased layer", n.Name())
			}
		}
		if got := deletedTags(t, f); got != "old" {
			t.Errorf("deleted images = %q; want old", got)
		}
		absent.Start()
		f.Eventually("the agent to remove the layer", func() bool { return !hasFile(absent, layerOf(secret)) })

		r := runCommand(t, f, imageapi.EraseDeleted)
		if got := deletedTags(t, f); got != "" || r.Erasure.Bytes < 3*5000 || hasFile(f.Nodes[2], layerOf(old)) {
			t.Errorf("erasing everything left %q and freed %d bytes; want all 3 replicas gone", got, r.Erasure.Bytes)
		}
	})
}

// Backups contain no deleted images, but their catalogs still list them.
func TestRestoredCatalogLacksDeletedData(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		source := testfarm.Start(t, testfarm.Options{Servers: 1})
		app := testfarm.HostedAt(t, source.Nodes[0], "team/app")
		app.PushSmallImage(19070, "1")
		runCommand(t, source, imageapi.Remove, app.Name+":1")
		var backup bytes.Buffer
		_, err := source.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup)
		testfarm.NoError(t, err)

		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: &backup})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnCopies); got != "[]" {
			t.Errorf("warnings = %s; want none", got)
		}
		if list := runCommand(t, f, imageapi.ListDeleted).Deleted; len(list) != 1 || !list[0].Missing {
			t.Errorf("deleted images = %+v; want one whose data is missing", list)
		}
		_, err = tryCommand(t, f.Nodes[0], imageapi.Restore, app.Name+":1")
		if !strings.Contains(fmt.Sprint(err), "is missing") || app.At(f.Nodes[0]).Resolved("1") != "" {
			t.Errorf("restore = %v; want an error about the missing data, and no tag", err)
		}
	})
}

func TestStatusWarnsOfMisspelledRule(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		keep, limit := hosted.DefaultRule(), hosted.Rule{Tags: "*", KeepTags: 1, KeepDigests: 1}
		keep.Match, _ = auth.ParsePattern("teams/*")
		limit.Match, _ = auth.ParsePattern("*")
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Hosted.Retention = []hosted.Rule{keep, limit}
		}})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		app.PushSmallImage(19080, "v1")
		app.PushSmallImage(19081, "v2")
		collect(t, f.Nodes[0], false)

		got := testfarm.WarningsOf(t, f, adminapi.WarnRetention)
		if !strings.Contains(got, "rule 1 matches nothing") || strings.Contains(got, "team") {
			t.Errorf("warnings = %s; want one about rule 1, without the name of a repository", got)
		}
		runCommand(t, f, imageapi.Restore, app.Name+":v1")
		collect(t, f.Nodes[0], false)
		if got := testfarm.WarningsOf(t, f, adminapi.WarnRetention); got != "[]" || app.Resolved("v1") == "" {
			t.Errorf("warnings after the restore and another prune = %s; want none, and the tag v1", got)
		}
	})
}
