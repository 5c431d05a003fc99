package blobstore_test

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
	"github.com/pullonce/pullonce/test/testsize"
)

// childEnv is the environment variable that makes the test binary act as a child process for the kill tests. Its value
// is "writer DIR SEED" or "uploader DIR SEED".
const childEnv = "BLOBSTORE_TEST_CHILD"

func TestMain(m *testing.M) {
	args := strings.Fields(os.Getenv(childEnv))
	switch {
	case len(args) == 3 && args[0] == "writer":
		writeUntilKilled(args[1], args[2])
	case len(args) == 3 && args[0] == "uploader":
		uploadUntilKilled(args[1], args[2])
	}
	os.Exit(m.Run())
}

// maxKillRounds limits how long a kill test continues if its child processes leave nothing to verify.
const maxKillRounds = 500

// writesPerRound is the number of blobs that a child process writes unless it is killed first.
const writesPerRound = 200

func writerData(seed uint64) []byte {
	return blobstoretest.Data(seed, int(seed*7919%uint64(5*blobstoretest.PieceSize)))
}

// writeUntilKilled stores and deletes random blobs. It prints "kept SEED" or "deleted SEED" after each operation that
// the store acknowledges, and "deleting SEED" before each deletion.
func writeUntilKilled(dir, seedText string) {
	var seed uint64
	_, _ = fmt.Sscan(seedText, &seed)
	cfg := blobstore.Default(dir)
	cfg.SyncInterval = 5 * time.Millisecond
	s, err := blobstore.Open(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		fmt.Println("broken", err)
		os.Exit(1)
	}
	go func() { _ = s.Run(context.Background()) }()

	r := rand.New(rand.NewPCG(seed, 1))
	for k := range uint64(writesPerRound) {
		n := seed*writesPerRound + k
		data := writerData(n)
		d := blobstoretest.Digest(data)
		if r.IntN(3) == 0 {
			err = s.Put(context.Background(), d, data, blobstore.Origin{Repository: nginx})
		} else {
			err = commitShuffled(s, data, r)
		}
		if err != nil {
			fmt.Println("broken", err)
			os.Exit(1)
		}
		fmt.Println("kept", n)

		if r.IntN(6) == 0 {
			fmt.Println("deleting", n)
			if err := s.Delete(d); err != nil {
				fmt.Println("broken", err)
				os.Exit(1)
			}
			fmt.Println("deleted", n)
		}
	}
	os.Exit(0)
}

// commitShuffled writes a blob's pieces in random order and commits the blob. It opens the partial blob a second time
// after writing half of the pieces.
func commitShuffled(s *blobstore.Store, data []byte, r *rand.Rand) error {
	l := piece.Issue(blobstoretest.Digest(data), int64(len(data)), blobstoretest.PieceSize, "child")
	h := piece.NewHasher(l)
	for i := range l.Count() {
		if err := h.Piece(blobstoretest.Piece(l, data, i)); err != nil {
			return err
		}
	}

	for pass := range 2 {
		p, err := s.OpenPartial(l)
		if err != nil {
			return err
		}
		defer p.Close()

		for _, i := range r.Perm(l.Count())[:l.Count()*(pass+1)/2] {
			if err := p.WritePiece(i, blobstoretest.Piece(l, data, i)); err != nil {
				return err
			}
		}
		for i := range l.Count() * pass {
			if err := p.WritePiece(i, blobstoretest.Piece(l, data, i)); err != nil {
				return err
			}
		}

		if pass == 1 {
			return p.Commit(blobstore.Origin{Repository: nginx})
		}
	}
	return nil
}

// Committed blobs survive when the process is killed at a random time (P5).
func TestCommittedBlobsSurviveProcessKill(t *testing.T) {
	testsize.SkipIfShort(t)
	t.Parallel()
	budget := testsize.Pick(time.Second, 15*time.Second)
	minRounds := 3
	dir := t.TempDir()
	kept := make(map[oci.Digest][]byte)
	deleted := make(map[oci.Digest]bool) // false if the deletion was started but not acknowledged

	begin := time.Now()
	rounds := 0
	writes := 0
	for ; rounds < minRounds || time.Since(begin) < budget || len(kept) == 0 && rounds < maxKillRounds; rounds++ {
		writes += killWriter(t, dir, rounds, kept, deleted)
		verifyAfterKill(t, dir, kept, deleted)
		if t.Failed() {
			t.Fatalf("stopping after a failure in round %d", rounds)
		}
	}

	if len(kept) == 0 {
		t.Errorf("no committed blob remains after %d rounds; want at least 1", rounds)
	}
	t.Logf("killed %d child processes after %d writes in total; %d blobs remain", rounds, writes, len(kept))
}

// killWriter starts a child process that writes blobs, and kills it after a random delay. It returns the number of
// acknowledged writes.
func killWriter(t *testing.T, dir string, round int, kept map[oci.Digest][]byte, deleted map[oci.Digest]bool) int {
	t.Helper()
	child := exec.Command(os.Args[0])
	child.Env = append(os.Environ(), fmt.Sprintf("%s=writer %s %d", childEnv, dir, round))
	out, err := child.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}

	killer := time.AfterFunc(time.Duration(rand.Int64N(int64(700*time.Millisecond))), func() {
		_ = child.Process.Kill()
	})
	defer killer.Stop()

	writes := 0
	for lines := bufio.NewScanner(out); lines.Scan(); {
		event, rest, _ := strings.Cut(lines.Text(), " ")
		var n uint64
		_, _ = fmt.Sscan(rest, &n)
		data := writerData(n)
		d := blobstoretest.Digest(data)
		switch event {
		case "kept":
			kept[d] = data
			writes++
		case "deleting":
			delete(kept, d)
			deleted[d] = false
		case "deleted":
			deleted[d] = true
		default:
			t.Errorf("unexpected output from child process: %s", lines.Text())
		}
	}

	_ = child.Wait()
	return writes
}

func verifyAfterKill(t *testing.T, dir string, kept map[oci.Digest][]byte, deleted map[oci.Digest]bool) {
	t.Helper()
	s, err := blobstore.Open(blobstore.Default(dir), testLogger(t))
	if err != nil {
		t.Fatalf("reopening the store after the process was killed: %v", err)
	}
	defer func() { _ = s.Close() }()

	found := make(map[oci.Digest]bool)
	s.Each(func(d oci.Digest, size int64) bool {
		found[d] = true
		if deleted[d] {
			t.Errorf("deleted blob %s exists after the process was killed; want it to stay deleted", d)
		}

		got, err := blobstoretest.Read(t, s, d)
		if err != nil || blobstoretest.Digest(got) != d {
			t.Errorf("Read(%s) = %d bytes, %v; want data that matches the digest", d, len(got), err)
		}
		return true
	})

	for d, data := range kept {
		if !found[d] {
			t.Errorf("acknowledged blob %s (%d bytes) is missing after the process was killed", d, len(data))
		} else if !s.HasRepoLink(nginx, d) {
			t.Errorf("HasRepoLink(%s) = false after the process was killed; want true", d)
		}
	}
	if u := s.Usage(); u.Alarm != "" {
		t.Errorf("Usage().Alarm = %q; want none", u.Alarm)
	}

	// An unacknowledged write may still have succeeded. If so, the blob must also survive later rounds.
	for d := range found {
		if _, deleting := deleted[d]; kept[d] == nil && !deleting {
			var got []byte
			if got, err = blobstoretest.Read(t, s, d); err == nil {
				kept[d] = bytes.Clone(got)
			}
		}
	}

	if len(kept) > 400 { // limit the verification time per round
		for d := range kept {
			delete(kept, d)
			deleted[d] = true
			if err := s.Delete(d); err != nil {
				t.Errorf("Delete: %v", err)
			}
		}
	}
}
