package mirror

import (
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestTagTTLCountsWhenATagIsRead(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = store.Close() }()
	restart := func(ttl time.Duration) *Mirror {
		cfg := Config{Upstreams: map[string]Upstream{oci.DockerHub: {TagTTL: ttl}}}
		return &Mirror{answers: newAnswerCache(store, log), upstreams: &Upstreams{cfg: cfg}}
	}
	version := func(text string, age time.Duration) answer {
		return answer{Digest: oci.FromBytes(oci.SHA256, []byte(text)), At: time.Now().Add(-age)}
	}
	repo, latest := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}, oci.Reference{Tag: "latest"}
	all, some := manifestSubject(repo, latest, nil), manifestSubject(repo, latest, oci.ManifestTypes()[:2])
	restart(time.Hour).answers.set(all, version("1", 10*time.Minute))
	for ttl, want := range map[time.Duration]bool{time.Minute: false, time.Hour: true} {
		if _, fresh := restart(ttl).cached(all, withoutCredentials); fresh != want {
			t.Errorf("with tag_ttl %v, an answer of ten minutes ago is fresh: %v; want %v", ttl, fresh, want)
		}
	}
	restart(time.Hour).answers.set(some, version("2", 0))
	_, known := restart(time.Hour).answers.get(all)
	if _, fresh := restart(time.Hour).cached(all, withoutCredentials); !known || fresh {
		t.Errorf("after other clients got a new digest, the old one is known: %v, fresh: %v; want true, false", known, fresh)
	}
}
