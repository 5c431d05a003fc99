package catalog

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/testsize"
)

// killEnv is the environment variable that passes the log store's path to the helper process.
const killEnv = "CATALOG_TEST_LOG"

// TestLogStoreHelperProcess runs as a child process of TestLogStoreSurvivesKill. It writes entries until it is killed.
func TestLogStoreHelperProcess(t *testing.T) {
	path := os.Getenv(killEnv)
	if path == "" {
		t.Skip("helper process for TestLogStoreSurvivesKill")
	}

	s := openTestLog(t, path)
	next := uint64(1)
	if last, _ := s.LastIndex(); last > 0 {
		next = last + 1
	}

	for size := uint64(1); ; size = size%7 + 1 {
		storeEntries(t, s, next, next+size-1)
		next += size
		fmt.Println("acknowledged", next-1)
		if next%50 < 7 && next > 100 {
			first, _ := s.FirstIndex()
			deleteEntries(t, s, first, next-60)
		}
	}
}

func TestLogStoreSurvivesKill(t *testing.T) {
	testsize.SkipIfShort(t)
	path := filepath.Join(t.TempDir(), "raft.db")

	for round := range 8 {
		acknowledged := writeAndKill(t, path, 15+10*round)

		s := openTestLog(t, path)
		first, _ := s.FirstIndex()
		last, _ := s.LastIndex()
		if last < acknowledged {
			t.Fatalf("round %d: LastIndex() = %d; want at least the acknowledged index %d", round, last, acknowledged)
		}
		checkEntries(t, s, first, last)
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// writeAndKill starts the helper process, kills it after the given number of batches, and returns the last index that
// it acknowledged.
func writeAndKill(t *testing.T, path string, batches int) uint64 {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestLogStoreHelperProcess$", "-test.v")
	cmd.Env = append(os.Environ(), killEnv+"="+path)
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}

	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	timer := time.AfterFunc(time.Minute, func() { _ = cmd.Process.Kill() })
	defer timer.Stop()

	var acknowledged uint64
	killed := false
	for lines := bufio.NewScanner(out); lines.Scan(); {
		var text string
		if n, _ := fmt.Sscanf(lines.Text(), "acknowledged %s", &text); n == 1 {
			if acknowledged, err = strconv.ParseUint(text, 10, 64); err != nil {
				t.Fatal(err)
			}
			batches--
		}
		if batches <= 0 && !killed { // keep reading afterwards to collect the remaining output
			killed = true
			_ = cmd.Process.Kill()
		}
	}

	_ = cmd.Wait()
	if !killed {
		t.Fatalf("helper process exited before writing all batches: %v", cmd.ProcessState)
	}
	return acknowledged
}
