package piece_test

import (
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testsize"
)

func TestListBuilderProducesValidList(t *testing.T) {
	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		for _, size := range []int{0, 1, 1 << 20, 1<<20 + 1, 3 << 20, 3<<20 + 77} {
			data := randomBytes(size)
			builder := piece.NewListBuilder(algorithm)
			for rest := data; len(rest) > 0; {
				n := min(len(rest), 300_001)
				_, _ = builder.Write(rest[:n])
				rest = rest[n:]

				// Save and restore the builder after each write, as a resumed upload does.
				raw, err := builder.MarshalBinary()
				if err != nil {
					t.Fatal(err)
				}
				if builder, err = piece.UnmarshalListBuilder(raw); err != nil {
					t.Fatalf("UnmarshalListBuilder after %d of %d bytes = %v; want nil", size-len(rest), size, err)
				}
			}

			l, err := builder.List("n1")
			if err != nil ||
				l.Known() != l.Count() || l.Digest() != oci.FromBytes(algorithm, data) || l.Size() != int64(size) {
				t.Fatalf("piece list of a %d-byte blob = %v, %v; want a complete list matching the blob", size, l, err)
			}

			for i := range l.Count() {
				if err := l.Check(i, pieceData(l, data, i)); err != nil {
					t.Errorf("%s blob of %d bytes: verifying piece %d failed: %v", algorithm, size, i, err)
				}
			}
		}
	}
}

func TestListBuilderGrowsPieceSizeAbove4GiB(t *testing.T) {
	if !testsize.Long() {
		t.Skip("hashes 4 GiB; run with make test-long")
	}

	block := randomBytes(8 << 20)
	builder := piece.NewListBuilder(oci.SHA256)
	for builder.Size() <= 4<<30 {
		_, _ = builder.Write(block)
	}
	_, _ = builder.Write(block[:5])

	l, err := builder.List("n1")
	if err != nil || l.PieceSize() != 2<<20 {
		t.Fatalf("piece size for a blob over 4 GiB = %d, %v; want 2 MiB", l.PieceSize(), err)
	}

	for _, i := range []int{0, 1, 2, 3, l.Count() - 2, l.Count() - 1} {
		off, n := l.Bounds(i)
		at := off % int64(len(block))
		if err := l.Check(i, block[at:at+n]); err != nil {
			t.Errorf("verifying piece %d failed: %v", i, err)
		}
	}
}

func FuzzTally(f *testing.F) {
	builder := piece.NewListBuilder(oci.SHA256)
	_, _ = builder.Write(randomBytes(1<<20 + 5))
	raw, _ := builder.MarshalBinary()
	f.Add(raw)

	f.Fuzz(func(t *testing.T, raw []byte) {
		builder, err := piece.UnmarshalListBuilder(raw)
		if err != nil {
			return
		}

		again, err := builder.MarshalBinary()
		if err != nil {
			t.Fatalf("MarshalBinary = %v; want nil", err)
		}
		if _, err := piece.UnmarshalListBuilder(again); err != nil {
			t.Errorf("UnmarshalListBuilder of MarshalBinary output = %v; want nil", err)
		}
	})
}
