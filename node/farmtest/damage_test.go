package farmtest

import (
	"bytes"
	"context"
	"io/fs"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Damaging all files of one kind on one node does not lose any image, pin or user (P18). The test discovers the file
// kinds by listing the data directories, so new kinds are covered automatically. Each case uses a new farm.
func TestDamagedFileCausesNoDataLoss(t *testing.T) {
	testsize.Heavy(t)
	kinds := map[string][]string{} // by role
	testfarm.Test(t, func(t *testing.T) {
		for role, n := range startPopulatedFarm(t).byRole {
			n.Stop()
			kinds[role] = slices.Sorted(maps.Keys(filesByKind(t, n)))
		}
		if got := kinds["founder"]; !slices.Contains(got, "catalog/catalog.json") {
			t.Errorf("file kinds on the server = %q; want them to include catalog/catalog.json", got)
		}
	})

	for role := range kinds {
		for _, kind := range kinds[role] {
			if !strings.HasPrefix(kind, "catalog/") && !testsize.Long() {
				continue
			}
			for _, how := range []damage{deleted, emptied, truncated, blockZeroed, bitFlipped} {
				t.Run(role+","+strings.ReplaceAll(kind, "/", "_")+","+string(how), func(t *testing.T) {
					testfarm.Test(t, func(t *testing.T) { testDamage(t, role, kind, how) })
				})
			}
		}
	}
}

func testDamage(t *testing.T, role, kind string, how damage) {
	f := startPopulatedFarm(t)
	n := f.byRole[role]
	status, err := n.Catalog()
	testfarm.NoError(t, err)
	values := []string{testfarm.Web, cachedRepo, pushedRepo, status.ID}

	n.Stop()
	files := filesByKind(t, n)[kind]
	if len(files) == 0 {
		t.Fatalf("%s has no files of kind %s; want at least one to damage", n.Name(), kind)
	}
	for _, file := range files {
		how.apply(t, file, values)
	}
	if strings.HasPrefix(kind, "trust/") {
		f.retryStartWithout(t, files[0])
	}
	n.Start()

	f.wantImages(t, n)
	f.Settle()
	f.SettleCatalog(f.Nodes...)
	f.awaitReplicas(t)
	for _, n := range f.Nodes {
		f.wantImages(t, n)
		wantUser(t, n)
	}
}

// A node downloads a blob again if it does not have permission to open its local copy (P18).
func TestUnreadableBlobIsFetchedAgain(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startPopulatedFarm(t)
		denyAll := func(n *testfarm.Node) {
			files := filesByKind(t, n)["blobs/sha256/N/N"]
			if len(files) == 0 {
				t.Fatalf("%s has no blob files; want at least one to make unreadable", n.Name())
			}
			for _, file := range files {
				testfarm.NoError(t, os.Chmod(file, 0))
			}
		}

		for _, n := range f.byRole {
			denyAll(n)
			f.wantImages(t, n)
		}

		// A server also repairs unreadable replicas without waiting for a client to pull them.
		server := f.byRole["founder"]
		server.Stop()
		denyAll(server)
		server.Start()
		f.awaitReplicas(t)
	})
}

const (
	cachedRepo = "library/cached"
	pushedRepo = "team/pushed"
)

// A populatedFarm has three servers and one agent. It contains a cached image, a pinned image, a pushed image and a
// user account.
type populatedFarm struct {
	*testfarm.Farm
	byRole                 map[string]*testfarm.Node // nodes whose files the tests damage
	cached, pinned, pushed *images.Image
}

func startPopulatedFarm(t *testing.T) *populatedFarm {
	t.Helper()
	const layerBytes = 20_000
	f := &populatedFarm{Farm: testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})}
	leader := f.Nodes[0].Leader()
	f.byRole = map[string]*testfarm.Node{"founder": leader, "agent": f.Agents()[0]}

	f.cached = testfarm.PutImage(t, f.Farm, 1, cachedRepo, "stable", layerBytes)
	f.pinned = testfarm.PutImage(t, f.Farm, 2, testfarm.Web, "stable", layerBytes)
	testfarm.RunImageCommand(t, f.Farm, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
	testfarm.PutImage(t, f.Farm, 3, testfarm.Web, "stable", layerBytes) // served only if a node loses the pin
	f.pushed = testfarm.HostedAt(t, leader, pushedRepo).PushImage("stable", 4, layerBytes)

	testfarm.SetUser(t, f.Farm, leader, "alice", "secret")
	testfarm.SetPermissions(t, f.Farm, `rules:
  - {match: farm.internal/team/*, who: anonymous, allow: [read]}
  - {match: farm.internal/team/*, who: alice, allow: [read, write]}`)

	for _, n := range f.byRole {
		f.wantImages(t, n)
	}
	f.awaitReplicas(t)
	time.Sleep(10 * time.Second) // wait for cached tags to expire and for the nodes to write their files
	return f
}

// wantImages pulls all images through n, and checks their digests.
func (f *populatedFarm) wantImages(t *testing.T, n *testfarm.Node) {
	t.Helper()
	for repo, want := range map[string]*images.Image{
		cachedRepo:                    f.cached,
		testfarm.Web:                  f.pinned,
		"farm.internal/" + pushedRepo: f.pushed,
	} {
		if err := testfarm.PullImage(t.Context(), n, repo, "stable"); err != nil {
			t.Errorf("PullImage(%s) on %s = %v; want nil", repo, n.Name(), err)
		}

		r := n.Request(t.Context(), http.MethodGet, repo+"/manifests/stable", testfarm.AcceptAll...)
		if got := testfarm.Sum256(r.Body); got.String() != want.Digest.String() {
			t.Errorf("GET %s manifest on %s = %d with digest %s; want %s", repo, n.Name(), r.Status, got, want.Digest)
		}
	}
}

func wantUser(t *testing.T, n *testfarm.Node) {
	t.Helper()
	for user, want := range map[string]int{"alice": http.StatusCreated, "": http.StatusUnauthorized} {
		if got := testfarm.PushAs(t, n, user, "secret", pushedRepo); got != want {
			t.Errorf("push as %q on %s = %d; want %d", user, n.Name(), got, want)
		}
	}
}

// awaitReplicas waits until each server has an intact replica of the pushed image.
func (f *populatedFarm) awaitReplicas(t *testing.T) {
	t.Helper()
	for _, n := range f.Servers() {
		for _, b := range f.pushed.Blobs() {
			d := oci.MustDigest(b.Digest.String())
			f.Eventually("an intact replica on "+n.Name(), func() bool {
				info, err := os.Stat(testfarm.BlobFile(n, d))
				if err != nil || info.Mode() == 0 {
					return false
				}
				content, _ := os.ReadFile(testfarm.BlobFile(n, d))
				return testfarm.Sum256(content) == d
			})
		}

		f.Eventually("the manifest, config and layer to be replicated to "+n.Name(), func() bool {
			return testfarm.HostedOf(t, n).Blobs == 3
		})
	}
}

// retryStartWithout simulates an operator who follows an error's advice. If a node fails to start and recommends
// deleting file, the file is deleted and the node is started again.
func (f *populatedFarm) retryStartWithout(t *testing.T, file string) {
	open := f.Open
	f.Open = func(ctx context.Context, cfg node.Config, log *slog.Logger) (testfarm.Daemon, error) {
		opened, err := open(ctx, cfg, log)
		if err == nil || !strings.Contains(err.Error(), file+" is damaged; delete it") {
			return opened, err
		}
		testfarm.NoError(t, os.Remove(file))
		return open(ctx, cfg, log)
	}
}

// filesByKind groups the files in n's data directory by kind. A file's kind is its relative path, with each digest or
// number replaced by "N".
func filesByKind(t *testing.T, n *testfarm.Node) map[string][]string {
	t.Helper()
	number := regexp.MustCompile(`(^|[/-])[0-9a-f]+\b`)
	files := map[string][]string{}
	testfarm.NoError(t, fs.WalkDir(os.DirFS(n.Config.DataDir), ".", func(name string, e fs.DirEntry, err error) error {
		if err == nil && e.Type().IsRegular() {
			kind := number.ReplaceAllString(name, "${1}N")
			files[kind] = append(files[kind], filepath.Join(n.Config.DataDir, name))
		}
		return err
	}))
	return files
}

type damage string

const (
	deleted     damage = "deleted"
	emptied     damage = "emptied"
	truncated   damage = "truncated"
	blockZeroed damage = "zeroed"
	bitFlipped  damage = "flipped"
)

// apply damages file. It zeroes blocks or flips bits where one of the strings in values occurs, because damage at an
// arbitrary offset of a bbolt database would often hit unused space.
func (d damage) apply(t *testing.T, file string, values []string) {
	t.Helper()
	const blockBytes = 4096
	content, err := os.ReadFile(file)
	testfarm.NoError(t, err)
	testfarm.NoError(t, os.Remove(file)) // blobs are read-only

	switch d {
	case deleted:
		return
	case emptied:
		content = nil
	case truncated:
		content = content[:len(bytes.TrimRight(content, "\x00"))/2]
	case blockZeroed:
		for _, at := range offsetsOfValue(content, values) {
			start := at - at%blockBytes
			clear(content[start:min(start+blockBytes, len(content))])
		}
	case bitFlipped:
		for _, at := range offsetsOfValue(content, values) {
			content[at] ^= 1
		}
	}
	testfarm.NoError(t, os.WriteFile(file, content, 0o600))
}

// offsetsOfValue returns the offsets of the first value that occurs in content, or the midpoint of content if none
// occurs. It returns every occurrence, because bbolt keeps old versions of its pages.
func offsetsOfValue(content []byte, values []string) (offsets []int) {
	if len(content) == 0 {
		return nil
	}

	for _, value := range values {
		for _, match := range regexp.MustCompile(regexp.QuoteMeta(value)).FindAllIndex(content, -1) {
			offsets = append(offsets, match[0])
		}
		if len(offsets) > 0 {
			return offsets
		}
	}
	return []int{len(content) / 2}
}
