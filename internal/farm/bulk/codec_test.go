package bulk_test

import (
	"bytes"
	"strings"
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/pullonce/pullonce/internal/farm/bulk"
)

// frames splits raw into buffers of at most n bytes, as gRPC does for a message that spans several frames.
func frames(raw []byte, n int) mem.BufferSlice {
	var out mem.BufferSlice
	for len(raw) > 0 {
		m := min(n, len(raw))
		out = append(out, mem.SliceBuffer(raw[:m]))
		raw = raw[m:]
	}
	return out
}

func TestCodecRoundTrip(t *testing.T) {
	codec := bulk.NewCodec()
	data := bytes.Repeat([]byte("data"), 50_000)

	for _, head := range []int{0, 1, 500, 505, 512, 4000, 1 << 20} {
		for _, n := range []int{0, 1, len(data)} {
			text := strings.Repeat("h", head)
			sent := &bulk.Message{Head: wrapperspb.String(text)}
			if n > 0 {
				sent.Data = mem.BufferSlice{mem.SliceBuffer(data[:n])}
			}

			wire, err := codec.Marshal(sent)
			if err != nil {
				t.Fatal(err)
			}
			raw := wire.Materialize()

			got := &bulk.Message{Head: &wrapperspb.StringValue{}, Max: 1<<20 + 100}
			if err := codec.Unmarshal(frames(raw, 16<<10), got); err != nil {
				t.Fatalf("Unmarshal(%d-byte header, %d-byte payload): %v", head, n, err)
			}
			if got.Head.(*wrapperspb.StringValue).GetValue() != text || !bytes.Equal(got.Data.Materialize(), data[:n]) {
				t.Errorf("round trip changed a message with a %d-byte header and a %d-byte payload", head, n)
			}
			got.Free()

			small := &bulk.Message{Head: &wrapperspb.StringValue{}}
			if err := codec.Unmarshal(frames(raw, 16<<10), small); (err == nil) != (head <= 4000) {
				t.Errorf("Unmarshal(%d-byte header, %d-byte payload) = %v; want an error only for headers over 4 KiB",
					head, n, err)
			}
		}
	}
}

func TestCodecSupportsPlainProtobuf(t *testing.T) {
	codec := bulk.NewCodec()
	wire, err := codec.Marshal(wrapperspb.String("plain"))
	if err != nil {
		t.Fatal(err)
	}

	got := &wrapperspb.StringValue{}
	if err := codec.Unmarshal(wire, got); err != nil || got.GetValue() != "plain" {
		t.Errorf("Unmarshal returned error %v and decoded %q; want no error and \"plain\"", err, got.GetValue())
	}
}

func FuzzUnmarshal(f *testing.F) {
	codec := bulk.NewCodec()
	wire, _ := codec.Marshal(&bulk.Message{
		Head: wrapperspb.String("head"),
		Data: mem.BufferSlice{mem.SliceBuffer("data")},
	})
	f.Add(wire.Materialize(), 3, 0)
	f.Add([]byte{}, 1, 1000)

	f.Fuzz(func(t *testing.T, raw []byte, frame, limit int) {
		if frame < 1 || limit < 0 || limit > 1<<20 {
			return
		}

		got := &bulk.Message{Head: &wrapperspb.StringValue{}, Max: limit}
		if err := codec.Unmarshal(frames(raw, frame), got); err != nil {
			return
		}

		again, err := codec.Marshal(got)
		if err != nil {
			t.Fatal(err)
		}
		back := &bulk.Message{Head: &wrapperspb.StringValue{}, Max: 1 << 20}
		if err := codec.Unmarshal(again, back); err != nil ||
			!bytes.Equal(back.Data.Materialize(), got.Data.Materialize()) {
			t.Errorf("round trip of input %x failed or changed the payload (error: %v)", raw, err)
		}
		if !proto.Equal(back.Head, got.Head) {
			t.Errorf("header after a round trip of input %x = %v; want %v", raw, back.Head, got.Head)
		}
	})
}
