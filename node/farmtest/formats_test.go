package farmtest

import (
	"archive/zip"
	"bytes"
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// oldestRelease holds data that predates pin records.
const oldestRelease = "testdata/releases/28ecbe7f"

// A storedImage is an image that testdata/write_test.go stores with the tag "1".
type storedImage struct{ repo, digest string }

var (
	cachedImage  = storedImage{"library/cached", "5e1850391e289532dbf376db6d37cdbdc52f5bb63defc96cd8e1456b9013dfec"}
	pinnedImage  = storedImage{"library/pinned", "852c3e9a19863b872bc18403ee8ce2b2d934f81311b6f34026c25b4b8fca6fb1"}
	blockedImage = storedImage{"library/blocked", "1f6ce711f76a90da4b75da39e8b357c787e1dab8f87c69c7e84596bc448502c5"}
	keptImage    = storedImage{"library/kept", "5efa5f383c3f5aa8e9a5ffe83d3a410191b93c2ac1cf19bf865efa7c81581973"}
	// The rules let anonymous clients pull openImage, and only alice pull teamImage.
	openImage = storedImage{
		"farm.internal/open/tool", "beac6c37d84482f29e8e3370c05e4171c6aefbef5ecec15015eaf1f732bfd41b",
	}
	teamImage = storedImage{
		"farm.internal/team/app", "3165e5c45b048533d5db6f2bc28b3c3b6c3e112283a73d75999ee041453fc5c8",
	}
)

// A server and an agent find everything in the data directories that an earlier release wrote (P8). Each node first
// runs alone, and the upstream is unreachable, so that no node can replace what it fails to read.
func TestStoredDataDirectoriesOpen(t *testing.T) {
	forEachRelease(t, func(t *testing.T, f *testfarm.Farm, dir string) {
		serverToken, agentToken, _ := strings.Cut(string(readStored(t, dir, "tokens.txt")), "\n")
		f.ServerToken = parseToken(t, serverToken)
		f.AgentToken = parseToken(t, agentToken)

		server := f.Add(withDataDir(t, dir, "server.zip"))
		f.SettleCatalog(server)
		wantStoredCache(t, server)
		wantStoredCatalog(t, f)
		wantPushedImages(t, server)

		server.Stop()
		agent := f.AddAgent(withDataDir(t, dir, "agent.zip"))
		wantStoredCache(t, agent)

		server.Start()
		f.Settle()
		f.SettleCatalog(f.Nodes...)
		wantPushedImages(t, agent)

		got := []string{server.ID(), agent.ID()}
		if want := []string{"huyuyugwja23qhyxzmz23ore4z", "o7kyjfwuubuecs3febownl5iiy"}; !slices.Equal(got, want) {
			t.Errorf("node IDs = %q; want %q", got, want)
		}
	})
}

// A new farm restores the backup that an earlier release wrote. The archive then supplies the images' content, but no
// names (P8).
func TestStoredBackupRestores(t *testing.T) {
	forEachRelease(t, func(t *testing.T, f *testfarm.Farm, dir string) {
		f.Start(testfarm.Options{Servers: 1})

		backup := bytes.NewReader(readStored(t, dir, "catalog.backup"))
		testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: backup})
		wantStoredCatalog(t, f)
		wantBlocked(t, f.Nodes[0])

		testfarm.ImportInto(t, f, readStored(t, dir, "images.tar"), imageapi.Import{Repair: true})
		wantPushedImages(t, f.Nodes[0])
	})
}

// A new farm imports the archive that an earlier release wrote (P8).
func TestStoredArchiveImports(t *testing.T) {
	forEachRelease(t, func(t *testing.T, f *testfarm.Farm, dir string) {
		f.Start(testfarm.Options{Servers: 1})

		testfarm.ImportInto(t, f, readStored(t, dir, "images.tar"), imageapi.Import{})
		for _, i := range []storedImage{cachedImage, pinnedImage, openImage, teamImage} {
			wantImage(t, f.Nodes[0], i)
		}
	})
}

// A restored pin keeps what an earlier release recorded about it: its image was public, and the version that the
// upstream now has was rolled back (P8).
func TestStoredPinRecordRestores(t *testing.T) {
	forEachRelease(t, func(t *testing.T, f *testfarm.Farm, dir string) {
		if dir == oldestRelease {
			t.Skip("this release has no pin records")
		}
		f.HubHost.Reconnect()
		testfarm.PutImage(t, f, 20, pinnedImage.repo, "1", 2048)
		f.Start(testfarm.Options{Servers: 1})
		admin := f.Nodes[0].Admin()

		backup := bytes.NewReader(readStored(t, dir, "catalog.backup"))
		report, err := admin.RestoreCatalog(t.Context(), adminapi.Restore{Backup: backup})
		if err != nil || len(report.PublicPins) != 1 {
			t.Fatalf("RestoreCatalog() lists the public pins %q, error %v; want one pin", report.PublicPins, err)
		}
		time.Sleep(10 * time.Second) // the documented time for a restore to take effect

		deployment := imageapi.Request{Images: []string{"library/pinned:1"}, Hold: true, TTLSeconds: 60}
		_, err = admin.RunImageCommand(t.Context(), imageapi.Warm, deployment)
		if !strings.Contains(fmt.Sprint(err), "a version that was rolled back") {
			t.Errorf("deployment of the upstream's version = %v; want an error that reports the rollback", err)
		}
	})
}

// forEachRelease runs test with each directory that testdata/write.sh has written. The farm has no nodes yet, and
// cannot reach the upstream.
func forEachRelease(t *testing.T, test func(t *testing.T, f *testfarm.Farm, dir string)) {
	t.Parallel()
	dirs, err := filepath.Glob("testdata/releases/*")
	if err != nil || len(dirs) == 0 {
		t.Fatalf("releases in testdata = %q, %v; want at least one", dirs, err)
	}

	for _, dir := range dirs {
		t.Run(filepath.Base(dir), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				time.Sleep(10 * time.Minute) // the files were written in the first minutes of virtual time
				f := testfarm.New(t, hub.Config{})
				f.HubHost.Disconnect()
				test(t, f, dir)
			})
		})
	}
}

func readStored(t *testing.T, dir, name string) []byte {
	t.Helper()
	data, err := os.ReadFile(filepath.Join(dir, name))
	testfarm.NoError(t, err)
	return data
}

func parseToken(t *testing.T, text string) token.Token {
	t.Helper()
	parsed, err := token.Parse(text)
	testfarm.NoError(t, err)
	return parsed
}

// withDataDir returns an option that fills a node's data directory from a ZIP file.
func withDataDir(t *testing.T, dir, name string) func(*node.Config) {
	return func(c *node.Config) {
		data := readStored(t, dir, name)
		files, err := zip.NewReader(bytes.NewReader(data), int64(len(data)))
		testfarm.NoError(t, err)
		testfarm.NoError(t, os.CopyFS(c.DataDir, files))
	}
}

// wantStoredCache checks that the node serves the cached images, and applies the pin and the block.
func wantStoredCache(t *testing.T, n *testfarm.Node) {
	t.Helper()
	for _, i := range []storedImage{cachedImage, pinnedImage, keptImage} {
		wantImage(t, n, i)
	}
	wantBlocked(t, n)
}

func wantBlocked(t *testing.T, n *testfarm.Node) {
	t.Helper()
	path := blockedImage.repo + "/manifests/sha256:" + blockedImage.digest
	r := n.Request(t.Context(), http.MethodGet, path, testfarm.AcceptAll...)
	if r.Status != http.StatusForbidden || !bytes.Contains(r.Body, []byte("a backdoor")) {
		t.Errorf("GET %s on %s = %d %s; want 403 with the block's reason", path, n.Name(), r.Status, r.Body)
	}
}

// wantStoredCatalog checks that the farm lists the pin, the block, the keep rule, the user and the permission rules.
func wantStoredCatalog(t *testing.T, f *testfarm.Farm) {
	t.Helper()
	list := testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{})
	pin := "docker.io/library/pinned:1@sha256:" + pinnedImage.digest
	if len(list.Pins) != 1 || list.Pins[0].Name.String() != pin || !list.Pins[0].Until.IsZero() {
		t.Errorf("pins = %+v; want only %s, without an expiry", list.Pins, pin)
	}
	if len(list.Blocks) != 1 || list.Blocks[0].Digest.Hex() != blockedImage.digest {
		t.Errorf("blocks = %+v; want only %s", list.Blocks, blockedImage.digest)
	}
	kept := list.KeepRules
	if len(kept) != 1 || kept[0].Name != "docker.io/library/kept:1" || kept[0].Digest.Hex() != keptImage.digest {
		t.Errorf("keep rules = %+v; want only %+v", kept, keptImage)
	}

	admin := f.Nodes[0].Admin()
	users := testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.UserList, error) {
		return admin.Users(ctx, 0)
	}).Users
	if !slices.Equal(users, []string{"alice"}) {
		t.Errorf("users = %q; want only alice", users)
	}

	const rules = "rules:\n- {match: farm.internal/open/*, who: anonymous, allow: read}\n" +
		"- {match: farm.internal/team/*, who: alice, allow: [read, write]}\n"
	if got, err := admin.Permissions(t.Context(), 0); err != nil || got.Permissions != rules {
		t.Errorf("Permissions() = %q, %v; want %q", got.Permissions, err, rules)
	}
}

// wantPushedImages checks that the node serves the pushed images, but only to the clients that the rules allow.
func wantPushedImages(t *testing.T, n *testfarm.Node) {
	t.Helper()
	wantImage(t, n, openImage)
	wantImage(t, n, teamImage, "Authorization", testfarm.BasicAuth("alice:alice-password"))

	for client, header := range map[string][]string{
		"an anonymous client": nil,
		"a wrong password":    {"Authorization", testfarm.BasicAuth("alice:wrong")},
	} {
		r := n.Request(t.Context(), http.MethodGet, teamImage.repo+"/manifests/1", header...)
		if r.Status != http.StatusUnauthorized {
			t.Errorf("status of %s on %s for %s = %d; want 401", teamImage.repo, n.Name(), client, r.Status)
		}
	}
}

// wantImage pulls the image by its tag, and verifies the digests of the manifest and all blobs.
func wantImage(t *testing.T, n *testfarm.Node, i storedImage, header ...string) {
	t.Helper()
	get := func(path, wantSum string) testfarm.Reply {
		t.Helper()
		r := n.Request(t.Context(), http.MethodGet, i.repo+path, slices.Concat(header, testfarm.AcceptAll)...)
		if r.Err != nil || r.Status != http.StatusOK || r.Sum != wantSum {
			t.Fatalf("GET %s%s on %s = %d %.200q with SHA-256 %s, error %v; want 200 with SHA-256 %s",
				i.repo, path, n.Name(), r.Status, r.Body, r.Sum, r.Err, wantSum)
		}
		return r
	}

	r := get("/manifests/1", i.digest)
	manifest, err := oci.ParseManifest(r.Header.Get("Content-Type"), r.Body)
	testfarm.NoError(t, err)
	for _, b := range manifest.Blobs() {
		get("/blobs/"+b.Digest.String(), b.Digest.Hex())
	}
}
