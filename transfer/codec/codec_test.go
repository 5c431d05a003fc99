package codec

import (
	"bytes"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
)

func FuzzDecodeList(f *testing.F) {
	const digest = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
	f.Add(digest, int64(5<<20), int64(1<<20), "n1", []byte("12345678"), make([]byte, 64))
	f.Add(digest, int64(5<<20), int64(1<<20), "n1", []byte("12345678"), make([]byte, 33))
	f.Fuzz(func(t *testing.T, digest string, size, pieceSize int64, issuer string, nonce, midstates []byte) {
		h := &transferpb.ListHeader{Digest: digest, Size: size, PieceSize: pieceSize, Issuer: issuer, Nonce: nonce}
		l, err := DecodeList(h)
		if err != nil || l.Extend(1, midstates) != nil {
			return
		}

		if got := EncodeHeader(l.Header()); !proto.Equal(got, h) {
			t.Errorf("header after round trip = %v; want %v", got, h)
		}
		if got := l.Midstates(1); !bytes.Equal(got, midstates) {
			t.Errorf("intermediate hash states read back from the piece list = %x; want %x", got, midstates)
		}
	})
}

// A peer must not be able to inflate a piece list by choosing tiny pieces. The same number of large pieces is valid.
func TestDecodeListRejectsTooManyTinyPieces(t *testing.T) {
	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		d := oci.FromBytes(algorithm, []byte("blob"))
		pieces := int64(peers.MaxMessage / d.New().Size())
		for pieceSize, want := range map[int64]bool{piece.MinSize: false, piece.MaxSize: true} {
			h := piece.Header{Digest: d, Size: pieces * pieceSize, PieceSize: pieceSize}
			_, err := DecodeList(EncodeHeader(h))
			if (err == nil) != want {
				t.Errorf("DecodeList(%d pieces of %d bytes) = %v; want success = %v", pieces, pieceSize, err, want)
			}
			if err != nil && !strings.Contains(err.Error(), "too many small pieces") {
				t.Errorf("DecodeList() = %v; want an error about too many small pieces", err)
			}
		}
	}
}
