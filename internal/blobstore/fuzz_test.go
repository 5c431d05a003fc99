package blobstore_test

import (
	"bytes"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// checkReencode checks that, if raw can be decoded, its re-encoded form survives another round trip unchanged.
func checkReencode(t *testing.T, raw []byte, reencode func([]byte) ([]byte, bool)) {
	t.Helper()
	written, ok := reencode(raw)
	if !ok {
		return
	}

	again, ok := reencode(written)
	if !ok || !bytes.Equal(written, again) {
		t.Errorf("input %q was encoded as %q, but a second round trip returned %q (ok: %v); want the same bytes",
			raw, written, again, ok)
	}
}

func FuzzMetadata(f *testing.F) {
	f.Add(
		[]byte(
			`{"size":5,"media_type":"x","origin":{"Upstream":"docker.io","Path":"library/nginx"},` +
				`"links":[{"Upstream":"b","Path":"a"},{"Upstream":"a","Path":"a"}]}`))
	f.Add([]byte(`{"size":-1}`))
	f.Add([]byte(`{"links":[{},{"Upstream":"a","Path":"b"},{"Upstream":"a","Path":"b"}]}`))
	f.Fuzz(func(t *testing.T, raw []byte) { checkReencode(t, raw, blobstore.ReencodeMetadata) })
}

func FuzzPartialState(f *testing.F) {
	data := blobstoretest.Data(1, 3*blobstoretest.PieceSize)
	s := openStore(f, nil)
	p, err := s.OpenPartial(blobstoretest.List(f, data))
	if err != nil {
		f.Fatal(err)
	}
	defer p.Close()
	if err := p.WritePiece(1, blobstoretest.Piece(p.List(), data, 1)); err != nil {
		f.Fatal(err)
	}

	magic := []byte("pullonce partial 4\n")
	f.Add(blobstore.StateOf(p)[len(magic)+4:])
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, body []byte) {
		// Add a valid checksum so that the input reaches the parser.
		raw := append(bytes.Clone(magic), disk.AddChecksum(body)...)
		checkReencode(t, raw, blobstore.ReencodePartialState)
	})
}

func FuzzRecord(f *testing.F) {
	f.Add([]byte("0123456789abcdef value"))
	f.Fuzz(func(t *testing.T, raw []byte) { checkReencode(t, raw, blobstore.ReencodeRecord) })
}

func FuzzIndexedBlob(f *testing.F) {
	f.Add([]byte("0123456789abcdef01234567{\"size\":5}"))
	f.Fuzz(func(t *testing.T, raw []byte) { checkReencode(t, raw, blobstore.ReencodeIndexedBlob) })
}
