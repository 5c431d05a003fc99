package upload

import (
	"bytes"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// FuzzState checks that any state accepted by parseState survives an encoding round trip.
func FuzzState(f *testing.F) {
	builder := piece.NewListBuilder(oci.SHA256)
	_, _ = builder.Write(make([]byte, 1<<20+100))
	st := state{
		repo:    oci.Repository{Upstream: "farm.internal", Path: "team/app"},
		created: time.Unix(1, 0),
		lastUse: time.Unix(2, 0),
		builder: builder,
	}
	f.Add(st.marshal()[len(magic)+4:])

	f.Fuzz(func(t *testing.T, body []byte) {
		// Add a valid checksum so that the input reaches the parser.
		st, err := parseState(append([]byte(magic), disk.AddChecksum(body)...))
		if err != nil {
			return
		}

		written := st.marshal()
		again, err := parseState(written)
		if err != nil || !bytes.Equal(again.marshal(), written) {
			t.Errorf("input %q: parseState(%q) = %+v, %v; want an identical state", body, written, again, err)
		}
	})
}
