package blobstore_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
	"github.com/pullonce/pullonce/test/testsize"
)

func uploadData(seed uint64) []byte {
	return blobstoretest.Data(seed, int(seed*104_729%(6<<20)))
}

// uploadUntilKilled uploads blobs and prints a line for each step that the store acknowledges: "begun SEED ID",
// "at SEED OFFSET" or "whole SEED". Every third upload is a peer upload.
func uploadUntilKilled(dir, seedText string) {
	var seed uint64
	_, _ = fmt.Sscan(seedText, &seed)
	cfg := blobstore.Default(dir)
	cfg.SyncInterval = 3 * time.Millisecond
	s, err := blobstore.Open(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		fmt.Println("broken", err)
		os.Exit(1)
	}
	go func() { _ = s.Run(context.Background()) }()

	r := rand.New(rand.NewPCG(seed, 2))
	for k := range uint64(100) {
		if err := uploadOnce(s, seed*100+k, r); err != nil {
			fmt.Println("broken", err)
			os.Exit(1)
		}
	}
	os.Exit(0)
}

func uploadOnce(s *blobstore.Store, seed uint64, r *rand.Rand) error {
	data := uploadData(seed)
	if seed%3 == 2 {
		return peerUploadOnce(s, seed, data)
	}

	fmt.Println("starting", seed)
	u, err := s.StartUpload(team, oci.SHA256)
	if err != nil {
		return err
	}
	fmt.Println("begun", seed, u.ID())

	for u.Offset() < int64(len(data)) {
		rest := data[u.Offset():]
		if _, err := u.Append(context.Background(), bytes.NewReader(rest[:1+r.IntN(len(rest))])); err != nil {
			return err
		}
		fmt.Println("at", seed, u.Offset())
	}

	if err := u.Commit(context.Background(), blobstoretest.Digest(data), pushed); err != nil {
		return err
	}
	fmt.Println("whole", seed)
	return nil
}

func peerUploadOnce(s *blobstore.Store, seed uint64, data []byte) error {
	u, err := s.StartPeerUpload(oci.SHA256, int64(len(data)))
	if err != nil {
		return err
	}

	var freed atomic.Int64
	if err := u.AppendChunks(context.Background(), chunks(data, mebi, &freed)); err != nil {
		return err
	}
	if err := u.Commit(context.Background(), blobstoretest.Digest(data), pushed); err != nil {
		return err
	}
	fmt.Println("whole", seed)
	return nil
}

// An uploadProgress records the steps that a child process reported before it was killed.
type uploadProgress struct {
	ids       map[uint64]string
	offsets   map[uint64]int64
	committed map[uint64]bool

	starting bool // the child may have started an upload whose ID it has not printed
}

// After the process is killed, committed uploads are intact and unfinished client uploads resume without losing
// acknowledged data (P5).
func TestUploadProgressSurvivesProcessKill(t *testing.T) {
	testsize.SkipIfShort(t)
	t.Parallel()
	budget := testsize.Pick(time.Second, 10*time.Second)
	minRounds := 5

	begin := time.Now()
	rounds := 0
	resumed := 0
	for ; rounds < minRounds || time.Since(begin) < budget || resumed == 0 && rounds < maxKillRounds; rounds++ {
		dir := t.TempDir()
		acked := killUploads(t, dir, rounds)
		resumed += resumeUploads(t, dir, acked)
		if t.Failed() {
			t.Fatalf("stopping after a failure in round %d", rounds)
		}
	}

	if resumed == 0 {
		t.Errorf("no upload was resumed in %d rounds; want at least 1", rounds)
	}
	t.Logf("killed %d child processes and resumed %d uploads", rounds, resumed)
}

func killUploads(t *testing.T, dir string, round int) uploadProgress {
	t.Helper()
	child := exec.Command(os.Args[0])
	child.Env = append(os.Environ(), fmt.Sprintf("%s=uploader %s %d", childEnv, dir, round))
	out, err := child.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}

	killer := time.AfterFunc(time.Duration(rand.Int64N(int64(500*time.Millisecond))), func() {
		_ = child.Process.Kill()
	})
	defer killer.Stop()

	acked := uploadProgress{map[uint64]string{}, map[uint64]int64{}, map[uint64]bool{}, false}
	for lines := bufio.NewScanner(out); lines.Scan(); {
		var event, rest string
		var seed uint64
		_, _ = fmt.Sscan(lines.Text(), &event, &seed, &rest)
		switch event {
		case "starting":
			acked.starting = true
		case "begun":
			acked.ids[seed] = rest
			acked.starting = false
		case "at":
			var offset int64
			_, _ = fmt.Sscan(rest, &offset)
			acked.offsets[seed] = offset
		case "whole":
			acked.committed[seed] = true
		default:
			t.Errorf("unexpected output from child process: %s", lines.Text())
		}
	}

	_ = child.Wait()
	return acked
}

// resumeUploads resumes and commits each unfinished upload, and returns how many it resumed. A commit succeeds only if
// the data written before the process was killed is intact.
func resumeUploads(t *testing.T, dir string, acked uploadProgress) (resumed int) {
	t.Helper()
	s, err := blobstore.Open(blobstore.Default(dir), testLogger(t))
	if err != nil {
		t.Fatalf("reopening the store after the process was killed: %v", err)
	}
	defer func() { _ = s.Close() }()

	for seed, id := range acked.ids {
		data := uploadData(seed)
		d := blobstoretest.Digest(data)
		u, err := s.ResumeUpload(id)
		switch {
		case errors.Is(err, oci.ErrNotFound):
			if acked.offsets[seed] < int64(len(data)) {
				t.Errorf("unfinished upload %d (size %d, offset %d) was lost", seed, len(data), acked.offsets[seed])
			}
		case err != nil:
			t.Errorf("ResumeUpload = %v; want nil", err)
		default:
			if u.Offset() < acked.offsets[seed] || acked.committed[seed] {
				t.Errorf("upload %d resumed at offset %d (committed: %v); want it uncommitted, at offset %d or later",
					seed, u.Offset(), acked.committed[seed], acked.offsets[seed])
			}
			appendAll(t, u, data[u.Offset():])
			if err := u.Commit(t.Context(), d, pushed); err != nil {
				t.Errorf("Commit of resumed upload = %v; want nil", err)
			}
			resumed++
		}
		wantBlob(t, s, d, data)
	}

	for seed := range acked.committed {
		data := uploadData(seed)
		d := blobstoretest.Digest(data)
		wantBlob(t, s, d, data)
	}

	if acked.starting {
		cancelEmptyUpload(t, s, dir)
	}
	wantNoUploads(t, s, dir)
	return resumed
}

// cancelEmptyUpload cancels the store's remaining upload if there is exactly one, and checks that it was empty.
func cancelEmptyUpload(t *testing.T, s *blobstore.Store, dir string) {
	t.Helper()
	states, _ := filepath.Glob(filepath.Join(dir, "uploads", "*.state"))
	if len(states) != 1 {
		return
	}

	u, err := s.ResumeUpload(strings.TrimSuffix(filepath.Base(states[0]), ".state"))
	if err != nil {
		t.Fatalf("ResumeUpload of an unacknowledged upload = %v; want nil", err)
	}
	if offset, err := u.Offset(), u.Cancel(); offset != 0 || err != nil {
		t.Errorf("unacknowledged upload has offset %d, and cancelling it returned %v; want offset 0 and no error",
			offset, err)
	}
}
