package transfer

import (
	"bytes"
	"encoding/binary"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

// A node stores a member's piece list with the blob. The digest proves the midstates of that list, but not its header.

// keepReplica stores a hosted blob with a member's header, as a fetch and a later push do. If the header is refused, the node uses
// its own.
func (n *testNode) keepReplica(t *testing.T, h piece.Header, data []byte) {
	t.Helper()
	list, err := decodeList(encodeHeader(h), nil)
	if err != nil {
		list = piece.Issue(h.Digest, h.Size, piece.SizeFor(h.Size), n.cfg.Self.ID)
	}
	p, err := n.store.OpenPartial(list)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	hasher := piece.NewHasher(list)
	for i := range list.Count() {
		off, size := list.Bounds(i)
		if err := hasher.Piece(data[off : off+size]); err != nil {
			t.Fatal(err)
		}
		if err := p.WritePiece(i, data[off:off+size]); err != nil {
			t.Fatal(err)
		}
	}
	if err := p.Commit(blobstore.Origin{Hosted: true}); err != nil {
		t.Fatal(err)
	}
}

func TestAMembersPieceListSpoilsNoReplica(t *testing.T) {
	const size = 2051 * piece.MinSize
	// The stored length of this issuer overflows to 0. Its bytes are then read as another header and 2,048 false midstates.
	overflow := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(nil, size), piece.MinSize)
	for name, h := range map[string]piece.Header{
		"long issuer":            {Size: size, PieceSize: mib, Issuer: string(overflow) + strings.Repeat("x", 1<<16-len(overflow))},
		"issuer that is no text": {Size: size, PieceSize: mib, Issuer: "\xff"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, dir := newHostingFarm(t), t.TempDir()
				data := bytes.Repeat([]byte{7}, int(h.Size))
				h.Digest = oci.FromBytes(oci.SHA256, data)
				before := f.add("holder", dir)
				before.keepReplica(t, h, data)
				before.stop()
				holder, client := f.add("holder", dir), f.add("client", t.TempDir())
				all := []*testNode{holder, client}
				for _, n := range all {
					n.known.set(all, all...)
				}
				if got, err := client.getHosted(t, h.Digest); err != nil || !bytes.Equal(got, data) {
					t.Errorf("another node got %d bytes, %v; want the blob", len(got), err)
				}
				if _, err := holder.store.Stat(h.Digest); err != nil {
					t.Errorf("Stat of the replica = %v; want it kept", err)
				}
			})
		})
	}
}

func TestAMembersTinyPiecesMakeNoListTooLongToSend(t *testing.T) {
	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		d := oci.FromBytes(algorithm, []byte("blob"))
		pieces := int64(peers.MaxMessage / d.New().Size())
		for pieceSize, want := range map[int64]bool{piece.MinSize: false, piece.MaxSize: true} {
			h := piece.Header{Digest: d, Size: pieces * pieceSize, PieceSize: pieceSize}
			if _, err := decodeList(encodeHeader(h), nil); (err == nil) != want {
				t.Errorf("decodeList of %d pieces of %d bytes = %v; want accepted: %v", pieces, pieceSize, err, want)
			}
		}
	}
}
