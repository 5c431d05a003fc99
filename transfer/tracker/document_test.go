package tracker

import (
	"reflect"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

func TestDocumentRPCRejectsMalformedRequest(t *testing.T) {
	s := &service{}
	for name, q := range map[string]*trackerpb.DocumentRequest{
		"path traversal":       {Upstream: oci.DockerHub, Repository: "library/../../token"},
		"path with a query":    {Upstream: oci.DockerHub, Repository: "library/app?x=y"},
		"empty repository":     {Upstream: oci.DockerHub},
		"upstream with a path": {Upstream: "docker.io/x", Repository: "app"},
		"tag with a slash":     {Upstream: oci.DockerHub, Repository: "app", Reference: "../latest"},
		"truncated digest":     {Upstream: oci.DockerHub, Repository: "app", Reference: "sha256:00"},
		"oversized pagination parameter": {
			Upstream:   oci.DockerHub,
			Repository: "app",
			Last:       string(make([]byte, maxLast+1)),
		},
	} {
		q.Kind = trackerpb.DocumentRequest_KIND_RESOLVE_TAG
		if _, err := s.Document(t.Context(), q); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: Document() = %v; want InvalidArgument", name, err)
		}
	}
}

func TestResponseEncodingRoundTrip(t *testing.T) {
	want := Response{
		Digest:     digestOf("answer"),
		MediaType:  "a/b",
		Size:       1,
		Body:       []byte("x"),
		LinkHeader: "next",
		Filtered:   true,
		Private:    true,
		Shared:     true,
		Gone:       true,
		Missing:    true,
		Age:        time.Second,
		IsRemote:   true,
	}

	if got, err := decodeResponse("a", encodeResponse(want)); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("response after encoding and decoding = %+v, %v; want %+v", got, err, want)
	}
}

// FuzzMessages decodes arbitrary bytes as tracker messages. The decoders must not panic or alter a name or digest.
func FuzzMessages(f *testing.F) {
	d := digestOf("seed").String()
	for _, m := range []proto.Message{
		&trackerpb.DocumentRequest{Upstream: oci.DockerHub, Repository: "library/app", Reference: d},
		&trackerpb.DocumentReply{Digest: d, AgeMs: 1},
		&trackerpb.AnnounceRequest{Digests: []string{d, "sha256:00"}},
	} {
		raw, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(raw)
	}

	f.Fuzz(func(t *testing.T, raw []byte) {
		if q := (&trackerpb.DocumentRequest{}); proto.Unmarshal(raw, q) == nil {
			got, err := parseQuery(q)
			sameRepository := got.Repository.String() == q.GetUpstream()+"/"+q.GetRepository()
			sameNames := sameRepository && got.Reference.String() == q.GetReference()
			if err == nil && !sameNames {
				t.Errorf("parseQuery(%v) = %v; want the same repository and reference", q, got)
			}
		}

		if r := (&trackerpb.DocumentReply{}); proto.Unmarshal(raw, r) == nil {
			if got, err := decodeResponse("a", r); err == nil && got.Digest.String() != r.GetDigest() {
				t.Errorf("decodeResponse(%v) = %v; want the same digest", r, got)
			}
		}

		if q := (&trackerpb.AnnounceRequest{}); proto.Unmarshal(raw, q) == nil {
			for _, text := range oci.Strings(parseDigests(q.GetDigests())) {
				if !slices.Contains(q.GetDigests(), text) {
					t.Errorf("parseDigests() returned %s; want only digests from the input %q", text, q.GetDigests())
				}
			}
		}
	})
}
