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

// The test lists the data directories, so that it also covers a new kind of file. Each case gets a new farm, and
// damages all files of one kind on one node (P18).
func TestADamagedFileOnOneNodeLosesNothing(t *testing.T) {
	testsize.Heavy(t)
	kinds := map[string][]string{} // by role
	testfarm.Test(t, func(t *testing.T) {
		for role, n := range startStockedFarm(t).byRole {
			n.Stop()
			kinds[role] = slices.Sorted(maps.Keys(filesByKind(t, n)))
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
	f := startStockedFarm(t)
	n := f.byRole[role]
	status, err := n.Catalog()
	testfarm.NoError(t, err)
	values := []string{testfarm.Web, cachedRepo, pushedRepo, status.ID}

	n.Stop()
	files := filesByKind(t, n)[kind]
	if len(files) == 0 {
		t.Fatalf("%s has no file of the kind %s", n.Name(), kind)
	}
	for _, file := range files {
		how.apply(t, file, values)
	}
	if strings.HasPrefix(kind, "trust/") {
		f.allowRefusal(t, files[0])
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

// P18.
func TestABlobThatANodeMayNotOpenIsFetchedAgain(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startStockedFarm(t)
		denyAll := func(n *testfarm.Node) {
			for _, file := range filesByKind(t, n)["blobs/sha256/N/N"] {
				testfarm.NoError(t, os.Chmod(file, 0))
			}
		}
		for _, n := range f.byRole {
			denyAll(n)
			f.wantImages(t, n)
		}

		// A server also replaces replicas that nobody pulls.
		founder := f.byRole["founder"]
		founder.Stop()
		denyAll(founder)
		founder.Start()
		f.awaitReplicas(t)
	})
}

const cachedRepo, pushedRepo = "library/cached", "team/pushed"

// A stockedFarm has three servers and an agent, with a cached, a pinned and a pushed image, and a user.
type stockedFarm struct {
	*testfarm.Farm
	byRole                 map[string]*testfarm.Node // the nodes that tests damage
	cached, pinned, pushed *images.Image
}

func startStockedFarm(t *testing.T) *stockedFarm {
	t.Helper()
	const layerBytes = 20_000
	f := &stockedFarm{Farm: testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})}
	founder := f.Nodes[0].Leader()
	f.byRole = map[string]*testfarm.Node{"founder": founder, "agent": f.Agents()[0]}

	f.cached = testfarm.PutImage(t, f.Farm, 1, cachedRepo, "stable", layerBytes)
	f.pinned = testfarm.PutImage(t, f.Farm, 2, testfarm.Web, "stable", layerBytes)
	testfarm.Operate(t, f.Farm, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
	testfarm.PutImage(t, f.Farm, 3, testfarm.Web, "stable", layerBytes) // a node that loses the pin serves this one
	f.pushed = testfarm.HostedAt(t, founder, pushedRepo).PushImage("stable", 4, layerBytes)
	testfarm.SetUser(t, f.Farm, founder, "alice", "secret")
	testfarm.SetPermissions(t, f.Farm, `rules:
  - {match: farm.internal/team/*, who: anonymous, allow: [read]}
  - {match: farm.internal/team/*, who: alice, allow: [read, write]}`)
	for _, n := range f.byRole {
		f.wantImages(t, n)
	}
	f.awaitReplicas(t)
	time.Sleep(10 * time.Second) // until cached tags have expired, and the nodes have written their files
	return f
}

// wantImages pulls all images through n, and checks their digests.
func (f *stockedFarm) wantImages(t *testing.T, n *testfarm.Node) {
	t.Helper()
	for repo, want := range map[string]*images.Image{
		cachedRepo:                    f.cached,
		testfarm.Web:                  f.pinned,
		"farm.internal/" + pushedRepo: f.pushed,
	} {
		if err := testfarm.PullImage(t.Context(), n, repo, "stable"); err != nil {
			t.Errorf("pull of %s at %s = %v; want nil", repo, n.Name(), err)
		}
		r := n.Request(t.Context(), http.MethodGet, repo+"/manifests/stable", testfarm.AcceptAll...)
		if got := testfarm.Sum256(r.Body); got.String() != want.Digest.String() {
			t.Errorf("manifest of %s at %s = %d, %s; want %s", repo, n.Name(), r.Status, got, want.Digest)
		}
	}
}

func wantUser(t *testing.T, n *testfarm.Node) {
	t.Helper()
	for user, want := range map[string]int{"alice": http.StatusCreated, "": http.StatusUnauthorized} {
		if got := testfarm.PushAs(t, n, user, "secret", pushedRepo); got != want {
			t.Errorf("push as %q at %s = %d; want %d", user, n.Name(), got, want)
		}
	}
}

// awaitReplicas waits until each server has an intact replica of the pushed image.
func (f *stockedFarm) awaitReplicas(t *testing.T) {
	t.Helper()
	for _, n := range f.Servers() {
		for _, b := range f.pushed.Blobs() {
			d := oci.MustDigest(b.Digest.String())
			f.Eventually("an intact replica at "+n.Name(), func() bool {
				info, err := os.Stat(testfarm.BlobFile(n, d))
				if err != nil || info.Mode() == 0 {
					return false
				}
				content, _ := os.ReadFile(testfarm.BlobFile(n, d))
				return testfarm.Sum256(content) == d
			})
		}
		f.Eventually("a hosted manifest, configuration and layer at "+n.Name(), func() bool {
			return testfarm.HostedOf(t, n).Blobs == 3
		})
	}
}

// allowRefusal lets a node refuse to start, if its error advises deleting file. The test then follows that advice.
func (f *stockedFarm) allowRefusal(t *testing.T, file string) {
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

// filesByKind lists the data directory of n. A file's kind is its relative path, with N for each digest or number.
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

// apply damages a file. It aims at one of the values, because much of a bbolt file is unused.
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

// offsetsOfValue locates the first of the values that content has, and falls back to the middle of content. It returns
// all occurrences, because bbolt keeps old versions of its pages.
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
