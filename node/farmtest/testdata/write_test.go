package fixture

import (
	"archive/zip"
	"bytes"
	"flag"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

var out = flag.String("out", "", "directory for the files")

const permissions = `rules:
- {match: farm.internal/open/*, who: anonymous, allow: read}
- {match: farm.internal/team/*, who: alice, allow: [read, write]}
`

// TestWrite runs a server and an agent, and saves what they store. write.sh runs it in the source tree of a release.
func TestWrite(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Seed: 77})
		server, agent := f.Nodes[0], f.Nodes[1]

		// The first image ends up only in a Raft snapshot, and all later changes only in the log.
		testfarm.HostedAt(t, server, "open/tool").PushImage("1", 1, 2048)
		server.Config.Hosted.CollectInterval = time.Minute // after the restart, the catalog stores a schedule
		compactLog(f, server)

		cacheImages(t, f)
		testfarm.HostedAt(t, server, "team/app").PushImage("1", 2, 2048)
		testfarm.SetUser(t, f, server, "alice", "alice-password")
		testfarm.SetPermissions(t, f, permissions)
		time.Sleep(time.Minute)

		var backup bytes.Buffer
		_, err := server.Admin().BackUpCatalog(t.Context(), &backup)
		testfarm.NoError(t, err)
		save(t, "catalog.backup", backup.Bytes())

		names := []string{
			"library/cached:1", "library/pinned:1", "farm.internal/open/tool:1", "farm.internal/team/app:1",
		}
		archive, warnings := testfarm.ExportFrom(t, f, imageapi.Export{Images: names})
		if len(warnings) > 0 {
			t.Fatalf("export warnings = %q; want none", warnings)
		}
		save(t, "images.tar", archive)

		agent.Stop()
		server.Stop()
		saveDataDir(t, "server.zip", server.Config)
		saveDataDir(t, "agent.zip", agent.Config)
		save(t, "tokens.txt", []byte(f.ServerToken.Text()+"\n"+f.AgentToken.Text()+"\n"))
	})
}

// compactLog makes the server replace its Raft log with a snapshot.
func compactLog(f *testfarm.Farm, server *testfarm.Node) {
	defaults := server.Config.Catalog
	server.Config.Catalog.SnapshotThreshold = 1
	server.Config.Catalog.TrailingLogs = 1
	server.Restart()
	time.Sleep(2 * time.Minute)

	server.Config.Catalog = defaults
	server.Restart()
	f.Settle()
	f.SettleCatalog(f.Nodes...)
}

// cacheImages pulls four images on every node. It then pins, blocks and keeps one each. The pinned tag moves at the
// upstream, to a version that the pin records as rolled back.
func cacheImages(t *testing.T, f *testfarm.Farm) {
	built := map[string]*images.Image{}
	for i, name := range []string{"cached", "pinned", "blocked", "kept"} {
		built[name] = testfarm.PutImage(t, f, uint64(10+i), "library/"+name, "1", 2048)
		for _, n := range f.Nodes {
			testfarm.NoError(t, testfarm.PullImage(t.Context(), n, "library/"+name, "1"))
			testfarm.AwaitBlobs(f, n, built[name])
		}
	}

	testfarm.RunImageCommand(t, f, imageapi.SetPin, "library/pinned:1", imageapi.Request{})
	faulty := testfarm.PutImage(t, f, 20, "library/pinned", "1", 2048)
	left, err := oci.ParseImage("docker.io/library/pinned:1@" + faulty.Digest.String())
	testfarm.NoError(t, err)
	rollback := imageapi.Request{RolledBack: []oci.Image{left}}
	testfarm.RunImageCommand(t, f, imageapi.SetPin, "library/pinned:1@"+built["pinned"].Digest.String(), rollback)

	testfarm.BlockImage(t, f, "library/blocked:1@"+built["blocked"].Digest.String())
	testfarm.RunImageCommand(t, f, imageapi.SetKeep, "library/kept:1", imageapi.Request{})
}

func saveDataDir(t *testing.T, name string, cfg node.Config) {
	testfarm.NoError(t, os.RemoveAll(cfg.AdminSocket)) // the simulated network's placeholder for the socket

	var data bytes.Buffer
	archive := zip.NewWriter(&data)
	testfarm.NoError(t, archive.AddFS(os.DirFS(cfg.DataDir)))
	testfarm.NoError(t, archive.Close())
	save(t, name, data.Bytes())
}

func save(t *testing.T, name string, data []byte) {
	testfarm.NoError(t, os.WriteFile(filepath.Join(*out, name), data, 0o644))
}
