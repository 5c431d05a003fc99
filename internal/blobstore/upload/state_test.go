package upload

import (
	"bytes"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// FuzzState fails when the decoder accepts a state file, but not what it encodes again.
func FuzzState(f *testing.F) {
	tally := piece.NewListBuilder(oci.SHA256)
	_, _ = tally.Write(make([]byte, 1<<20+100))
	st := state{
		repo:    oci.Repository{Upstream: "farm.internal", Path: "team/app"},
		created: time.Unix(1, 0),
		lastUse: time.Unix(2, 0),
		builder: tally,
	}
	f.Add(st.marshal()[len(magic)+4:])
	f.Fuzz(func(t *testing.T, body []byte) {
		// A wrong checksum would end the test early.
		st, err := parseState(append([]byte(magic), disk.AddChecksum(body)...))
		if err != nil {
			return
		}
		written := st.marshal()
		again, err := parseState(written)
		if err != nil || !bytes.Equal(again.marshal(), written) {
			t.Errorf("state %q was accepted and written as %q, which reads as %+v, %v", body, written, again, err)
		}
	})
}
