package mirror_test

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// restartWithoutIndex stops the only node of the farm, deletes its index.db, and starts it again.
func (f *farm) restartWithoutIndex() {
	f.t.Helper()
	dir := f.dirs[0]
	f.mirrors[0].Stop()
	if err := errors.Join(f.stores[0].Close(), os.Remove(filepath.Join(dir, "index.db"))); err != nil {
		f.t.Fatal(err)
	}
	f.mirrors, f.clients, f.sources, f.stores, f.dirs = nil, nil, nil, nil, nil
	f.mirrors = append(f.mirrors, f.start(dir))
}

// The node has cached a private manifest for alice. Later the upstream shows everybody the rest of the repository.
func TestALostIndexOpensNoPrivateContent(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		secret, open := oci.Reference{Digest: f.put(privateRepo, "latest", "")}, oci.Reference{Digest: f.put(privateRepo, "open", "open")}
		_, err := f.pull(0, "alice", privateRepo, secret)
		f.check("alice", err, nil)
		pullBoth := func(when string, wantOpen, wantSecret error) {
			time.Sleep(3 * time.Hour)
			_, err := f.pull(0, "", privateRepo, open)
			f.check("the other manifest "+when, err, wantOpen)
			_, err = f.pull(0, "", privateRepo, secret)
			f.check("the private manifest "+when, err, wantSecret)
		}
		f.restartWithoutIndex()
		f.checkClosed(0, secret)
		pullBoth("in a private repository", oci.ErrUnauthorized, oci.ErrUnauthorized)

		f.registry.SetPublic(privateRepo.Path)
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 401})
		pullBoth("in a partly public repository, with the index", nil, oci.ErrUnauthorized)
		f.restartWithoutIndex()
		pullBoth("in a partly public repository, without the index", nil, oci.ErrUnauthorized)
	})
}

// The member's share has two slots. The second round is slow if the first one has kept a slot.
func TestConcurrentQuestionsOfAMemberGetTheirOwnAnswersAndFreeTheirSlots(t *testing.T) {
	inFarm(t, 1, func(_ *hub.Config, up *mirror.Upstream) { up.Client.MaxConcurrent = 8 }, func(f *farm) {
		const delay = time.Second
		f.put(publicRepo, "latest", "")
		_, err := f.pull(0, "", publicRepo, latest)
		f.check("the first pull", err, nil)
		for _, tags := range [][]string{{"a", "b"}, {"c", "d"}} {
			var asking sync.WaitGroup
			began := time.Now()
			for _, tag := range tags {
				want := f.put(publicRepo, tag, tag)
				f.registry.MustFault(hub.Fault{Ref: tag, Do: hub.Delay, Wait: delay})
				asking.Go(func() {
					q := tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: oci.Reference{Tag: tag}, Node: "mallory"}
					if a, err := f.mirrors[0].Document(f.t.Context(), q); err != nil || a.Digest != want {
						f.t.Errorf("Document(%s) = %s, %v; want %s", tag, a.Digest, err, want)
					}
				})
			}
			asking.Wait()
			if took := time.Since(began); took < delay || took >= 2*delay { // on the bubble's clock
				f.t.Errorf("the questions about %v took %v; want %v, both at once", tags, took, delay)
			}
		}
	})
}
