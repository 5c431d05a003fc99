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

// uploadUntilKilled makes uploads and prints each step that the store has acknowledged: "begun SEED ID", "at SEED
// OFFSET", "whole SEED". Every third blob comes from a peer.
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
		return receiveOnce(s, seed, data)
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

func receiveOnce(s *blobstore.Store, seed uint64, data []byte) error {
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

// promises holds what an uploading child has printed before it was killed.
type promises struct {
	ids     map[uint64]string
	offsets map[uint64]int64
	whole   map[uint64]bool

	starting bool // the child may have started an upload whose ID it has not printed
}

// P5.
func TestUploadsContinueAfterAKill(t *testing.T) {
	testsize.SkipIfShort(t)
	t.Parallel()
	budget, least := testsize.Pick(time.Second, 10*time.Second), 5
	begin := time.Now()
	rounds := 0
	resumed := 0
	for ; rounds < least || time.Since(begin) < budget; rounds++ {
		dir := t.TempDir()
		said := killUploads(t, dir, rounds)
		resumed += resumeUploads(t, dir, said)
		if t.Failed() {
			t.Fatalf("round %d", rounds)
		}
	}
	t.Logf("%d kills, %d uploads gone on with", rounds, resumed)
}

func killUploads(t *testing.T, dir string, round int) promises {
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
	said := promises{map[uint64]string{}, map[uint64]int64{}, map[uint64]bool{}, false}
	for lines := bufio.NewScanner(out); lines.Scan(); {
		var what, rest string
		var seed uint64
		_, _ = fmt.Sscan(lines.Text(), &what, &seed, &rest)
		switch what {
		case "starting":
			said.starting = true
		case "begun":
			said.ids[seed], said.starting = rest, false
		case "at":
			var offset int64
			_, _ = fmt.Sscan(rest, &offset)
			said.offsets[seed] = offset
		case "whole":
			said.whole[seed] = true
		default:
			t.Errorf("child: %s", lines.Text())
		}
	}
	_ = child.Wait()
	return said
}

// resumeUploads continues every upload at its offset and commits it, which succeeds only when the bytes before the
// offset are right.
func resumeUploads(t *testing.T, dir string, said promises) (resumed int) {
	t.Helper()
	s, err := blobstore.Open(blobstore.Default(dir), quiet(t))
	if err != nil {
		t.Fatalf("Open after a kill = %v; want nil", err)
	}
	defer func() { _ = s.Close() }()
	for seed, id := range said.ids {
		data := uploadData(seed)
		d := blobstoretest.Digest(data)
		u, err := s.ResumeUpload(id)
		switch {
		case errors.Is(err, oci.ErrNotFound):
			if said.offsets[seed] < int64(len(data)) {
				t.Errorf("upload %d of %d bytes at %d is gone", seed, len(data), said.offsets[seed])
			}
		case err != nil:
			t.Errorf("Upload = %v; want nil", err)
		default:
			if u.Offset() < said.offsets[seed] || said.whole[seed] {
				t.Errorf("upload %d is at %d, whole: %v; want at least %d",
					seed, u.Offset(), said.whole[seed], said.offsets[seed])
			}
			appendAll(t, u, data[u.Offset():])
			if err := u.Commit(t.Context(), d, pushed); err != nil {
				t.Errorf("Commit after a kill = %v; want nil", err)
			}
			resumed++
		}
		wantBlob(t, s, d, data)
	}
	for seed := range said.whole {
		data := uploadData(seed)
		d := blobstoretest.Digest(data)
		wantBlob(t, s, d, data)
	}
	if said.starting {
		cancelEmptyUpload(t, s, dir)
	}
	wantNoUploads(t, s, dir)
	return resumed
}

// cancelEmptyUpload cancels the only upload of the store, if there is one. It fails the test unless that upload is
// empty.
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
		t.Errorf("an unacknowledged upload has %d bytes, Cancel = %v; want 0, nil", offset, err)
	}
}
