package record_test

import (
	"fmt"
	"log/slog"
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Other releases read the stored JSON and the responses, so an entry must keep its exact form in both (P8).
func TestEntryKeepsStoredAndPeerFormats(t *testing.T) {
	const (
		digest = "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"
		hasD   = `"digest":"` + digest + `",`
	)
	d := oci.MustDigest(digest)
	repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}
	tag := record.ManifestKey(repo, oci.Reference{Tag: "1"}, nil)

	for name, tc := range map[string]struct {
		kind     record.Kind
		key      record.Key
		response tracker.Response
		fields   string // the JSON fields before the time
	}{
		"public": {
			record.Found, tag,
			tracker.Response{Digest: d, MediaType: "a/b", Size: 2, Stamp: 7},
			hasD + `"media_type":"a/b","size":2,`,
		},
		"shared": {
			record.Found, record.BlobKey(repo, d),
			tracker.Response{Digest: d, Size: -1, Private: true, Shared: true, Stamp: 7},
			hasD + `"size":-1,"private":true,"shared":true,`,
		},
		"list": {
			record.Found, record.ReferrersKey(repo, d, ""),
			tracker.Response{Body: []byte("{}"), LinkHeader: "more", Filtered: true, Stamp: 7},
			`"body":"e30=","next":"more","filtered":true,`,
		},
		"warmed": {
			record.Warmed, tag,
			tracker.Response{Digest: d, Private: true, Stamp: 7},
			hasD + `"private":true,`,
		},
		"reinstated": {
			record.Reinstated, record.BlobKey(repo, d),
			tracker.Response{Digest: d, Private: true, Stamp: 1},
			hasD + `"private":true,`,
		},
		"denied": {
			record.Denied, tag,
			tracker.Response{Gone: true, Stamp: 7},
			`"gone":true,`,
		},
		"missing": {
			record.Missing, tag,
			tracker.Response{Gone: true, Missing: true, Stamp: 7},
			`"gone":true,"missing":true,`,
		},
		"withdrawn": {
			record.Withdrawn, tag,
			tracker.Response{Gone: true, Private: true, Stamp: 7},
			`"private":true,"gone":true,`,
		},
		"removed": {
			record.Removed, tag,
			tracker.Response{Gone: true, Private: true, Removed: true, Stamp: 7},
			`"private":true,"gone":true,"removed":true,`,
		},
		"pinned": {
			record.Pinned, tag,
			tracker.Response{Digest: d, Gone: true, Private: true, Stamp: 7},
			hasD + `"private":true,"gone":true,`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				log := slog.New(slog.DiscardHandler)
				store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
				if err != nil {
					t.Fatal(err)
				}
				defer func() { _ = store.Close() }()

				e := record.FromPeer(tc.key, tc.response, time.Now().UTC())
				record.NewCache(record.Config{}, store, log).SetCopy(tc.key, e)

				raw, _, err := store.Record(tc.key.Record())
				want := fmt.Sprintf(`{%s"at":"2000-01-01T00:00:00Z","stamp":%d,"expired":true}`,
					tc.fields, tc.response.Stamp)
				if err != nil || string(raw) != want {
					t.Errorf("stored record = %s, %v; want %s", raw, err, want)
				}

				e, _ = record.NewCache(record.Config{}, store, log).Get(tc.key)
				if e.Kind() != tc.kind {
					t.Errorf("Kind() after a restart = %d; want %d", e.Kind(), tc.kind)
				}
				if got := e.ForPeer(); !reflect.DeepEqual(got, tc.response) {
					t.Errorf("ForPeer() after a restart = %+v; want %+v", got, tc.response)
				}
			})
		})
	}
}
