package main

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestRestoreExplainsDamagedRecord(t *testing.T) {
	const record = "pullonce-backups/2/backup.json"
	dir := t.TempDir()
	testfarm.NoError(t, os.CopyFS(dir, fstest.MapFS{record: {Data: []byte("{")}}))

	code, out := runAgainst(t, nil, "restore", dir)
	for _, want := range []string{record, "--list", "--from"} {
		if code != exitFailed || !strings.Contains(out, want) {
			t.Errorf("restore exited with code %d and printed %q; want code 1 and %q", code, out, want)
		}
	}
}

// The node counts an image whether or not it needed a repair.
func TestRecoveryTextClaimsNoRepair(t *testing.T) {
	got := recoveryText(adminapi.Recovery{Images: 9}, 1)
	if want := "the backups cover 9 images"; !strings.Contains(got, want) || strings.Contains(got, "restored the") {
		t.Errorf("recoveryText() = %q; want %q, and no claim of a repair", got, want)
	}
}
