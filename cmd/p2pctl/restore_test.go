package main

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"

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
