package mirror

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// The record of the first private read is on disk, and is older than the answer that the farm's credential reads the repository.
func TestAPrivateReadEndsAnAnswerAboutASharedRepositoryAcrossARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := slog.New(slog.DiscardHandler)
		store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = store.Close() }()
		start := func() *visibilities {
			isOpen := func(_ oci.Repository, v visibility) bool { return v.FarmMayRead }
			return newVisibilities(store, nil, func(oci.Repository) time.Duration { return time.Minute }, isOpen, log)
		}
		seen, repo := start(), oci.Repository{Upstream: oci.DockerHub, Path: "team/app"}
		seen.addPrivateRead(repo)
		time.Sleep(time.Second)
		seen.set(repo, visibility{Kind: tracker.Private, FarmMayRead: true, At: time.Now()})
		time.Sleep(time.Second)
		seen.addPrivateRead(repo)
		if v, _, _ := start().getFor(repo, access.Target{Blob: oci.FromBytes(oci.SHA256, nil)}); v.FarmMayRead {
			t.Error("the answer from before the last private read counts again after a restart")
		}

		repo.Path = "team/late"
		seen.addPrivateRead(repo)
		time.Sleep(time.Second)
		late := visibility{Kind: tracker.Private, FarmMayRead: true, At: time.Now()}
		time.Sleep(time.Second)
		seen.addPrivateRead(repo)
		seen.set(repo, late)
		if v, _, _ := start().getFor(repo, access.Target{Blob: oci.FromBytes(oci.SHA256, nil)}); v.FarmMayRead {
			t.Error("an answer that a private read has overtaken counts after a restart")
		}
	})
}
