package tracker

import (
	"log/slog"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

func TestMalformedNamesOfAPeerAreRefused(t *testing.T) {
	s := &service{t: &Tracker{}}
	for name, q := range map[string]*trackerpb.DocumentRequest{
		"path that leaves the repository": {Upstream: oci.DockerHub, Repository: "library/../../token"},
		"path with a query":               {Upstream: oci.DockerHub, Repository: "library/app?x=y"},
		"no path":                         {Upstream: oci.DockerHub},
		"upstream with a path":            {Upstream: "docker.io/x", Repository: "app"},
		"tag with a slash":                {Upstream: oci.DockerHub, Repository: "app", Reference: "../latest"},
		"digest that is too short":        {Upstream: oci.DockerHub, Repository: "app", Reference: "sha256:00"},
		"parameter that is too long":      {Upstream: oci.DockerHub, Repository: "app", Last: string(make([]byte, maxLast+1))},
	} {
		q.Kind = trackerpb.DocumentRequest_KIND_RESOLVE_TAG
		if _, err := s.Document(t.Context(), q); status.Code(err) != codes.InvalidArgument {
			t.Errorf("Document with a %s: %v; want InvalidArgument", name, err)
		}
	}
}

// FuzzMessages sends arbitrary messages of a member to the service. It must not panic, and must allow nothing that was not
// asked for.
func FuzzMessages(f *testing.F) {
	d := oci.FromBytes(oci.SHA256, nil).String()
	for i, m := range []proto.Message{
		&trackerpb.DocumentRequest{Kind: trackerpb.DocumentRequest_KIND_GET_MANIFEST, Upstream: oci.DockerHub, Repository: "library/app", Reference: d},
		&trackerpb.LocateRequest{Digest: d, Node: "b", Claim: true, HasPieces: true},
		&trackerpb.AnnounceRequest{Node: "b", Digests: []string{d}, Partial: []string{d}, First: true, Last: true},
		&trackerpb.MayDropRequest{Node: "b", Digests: []string{d, d}},
	} {
		raw, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(i, raw)
	}
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(f.TempDir()), log)
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { _ = store.Close() })
	self, other := member.Member{ID: "a", PeerAddr: "a"}, member.Member{ID: "b", PeerAddr: "b"}
	n := &testNode{id: "a", known: &testMembers{self: self, alive: []member.Member{self, other}}}
	connections, cfg := peers.Default(), Default()
	connections.Self, cfg.Self = self, self
	if n.network, err = peers.New(connections, peers.Options{}, log); err != nil {
		f.Fatal(err)
	}
	if n.Tracker, err = New(cfg, Parts{Peers: n.network, Store: store, Members: n.known, Rings: n.known}, log); err != nil {
		f.Fatal(err)
	}
	s := &service{t: n.Tracker, documents: n, swarms: n}
	f.Fuzz(func(t *testing.T, kind int, raw []byte) {
		switch kind {
		case 0:
			q := &trackerpb.DocumentRequest{}
			if proto.Unmarshal(raw, q) != nil {
				return
			}
			question, err := parseQuestion(q)
			if err == nil && (question.Repository.String() != q.GetUpstream()+"/"+q.GetRepository() || question.Reference.String() != q.GetReference()) {
				t.Errorf("parseQuestion changes %v to %v", q, question)
			}
			_, _ = s.Document(t.Context(), q)
		case 1:
			q := &trackerpb.LocateRequest{}
			if proto.Unmarshal(raw, q) == nil {
				_, _ = s.Locate(t.Context(), q)
			}
		case 2:
			q := &trackerpb.AnnounceRequest{}
			if proto.Unmarshal(raw, q) == nil {
				_, _ = s.Announce(t.Context(), q)
			}
		case 3:
			q := &trackerpb.MayDropRequest{}
			if proto.Unmarshal(raw, q) != nil {
				return
			}
			r, _ := s.MayDrop(t.Context(), q)
			for _, d := range r.GetDigests() {
				if !slices.Contains(q.GetDigests(), d) {
					t.Errorf("MayDrop allows %s, which was not asked for", d)
				}
			}
		}
	})
}
