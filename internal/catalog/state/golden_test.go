package state

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/golden"
)

// sampleCommands returns at least one command of every type.
func sampleCommands() []Command {
	put := PutManifest{
		Repository: "team/app",
		Descriptor: oci.Descriptor{
			MediaType:    oci.MediaTypeOCIManifest,
			Digest:       blob("manifest"),
			Size:         1234,
			ArtifactType: "application/spdx",
		},
		Annotations: map[string]string{"b": "2", "a": "1", "c": ""},
		Subject:     blob("subject"),
		Blobs:       []oci.Digest{blob("config"), oci.FromBytes(oci.SHA512, []byte("layer"))},
		Tags:        []string{"1.0", "latest"},
	}

	actions := []Action{
		AddRepoLink{"team/app", blob("config"), 1 << 40},
		AddRepoLink{"team/app", oci.FromBytes(oci.SHA512, []byte("layer")), 5},
		AddRepoLink{"team/app", blob("not used"), 0},
		put,
		PutTag{"team/app", "2.0", blob("manifest")},
		DeleteTag{"team/app", "1.0"},
		image("team/app", "other"),
		DeleteManifest{"team/app", blob("other")},
		RemoveRepoLink{"team/app", blob("not used"), true, 3},
		PutPin{"docker.io/library/nginx:1", blob("pinned"), start.Add(time.Hour)},
		PutPin{"docker.io/library/nginx:2", blob("pinned"), time.Time{}},
		Unpin{"docker.io/library/nginx:2"},
		SetSetting{"copies", []byte{3}},
		Expire{},
		SwapSetting{"trust/token", []byte{1}, 0},
		SwapSetting{"trust/token", []byte{2}, 15},
	}

	var commands []Command
	for i, a := range actions {
		commands = append(commands, Command{start.Add(time.Duration(i) * time.Second), a})
	}
	return commands
}

// checkGolden compares got with the named file in testdata.
func checkGolden(t *testing.T, name string, got []byte) {
	t.Helper()
	path := filepath.Join("testdata", name)
	golden.Check(t, path, string(got), "use -update only if nodes can still read their existing data")
}

func TestCommandEncodingMatchesGolden(t *testing.T) {
	var b bytes.Buffer
	for _, c := range sampleCommands() {
		fmt.Fprintf(&b, "%T %x\n", c.Do, c.Marshal())
	}
	checkGolden(t, "commands.golden", b.Bytes())
}

func TestSnapshotEncodingMatchesGolden(t *testing.T) {
	m := NewMachine()
	for i, c := range sampleCommands() {
		if r := m.Apply(&raft.Log{Index: uint64(i + 1), Data: c.Marshal()}).(Result); r.Err != nil {
			t.Fatalf("Apply(%+v) = %v; want nil", c.Do, r.Err)
		}
	}

	raw := snapshotOf(t, m)
	checkGolden(t, "snapshot.golden", []byte(hex.Dump(raw)))
	if got, want := dump(restoreMachine(t, raw).View().s), dump(m.View().s); got != want {
		t.Errorf("restored state:\n%s\nwant:\n%s", got, want)
	}
}
