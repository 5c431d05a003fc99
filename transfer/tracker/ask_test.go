package tracker

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

func TestOnlyTrustedNodesSayWhatAnUpstreamHasAnswered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t, "c", "d", "e")
		all := f.nodes("a", "b", "c", "d", "e")
		ask := func(n *testNode, key string) string {
			t.Helper()
			a, err := n.Ask(t.Context(), key, Question{Kind: GetVisibility, Repository: testRepo}, func(context.Context) (Answer, error) {
				return Answer{MediaType: n.id}, nil
			})
			if err != nil {
				t.Fatalf("Ask of %s: %v", n.id, err)
			}
			return a.MediaType
		}
		owned := map[string]int{}
		for i := range 100 {
			key := fmt.Sprint("docker.io/library/app:", i)
			owner := ask(all[0], key)
			owned[owner]++
			for _, n := range all[1:] {
				if got := ask(n, key); got != owner {
					t.Errorf("%s asked %s about %s and a asked %s; want the same node", n.id, got, key, owner)
				}
			}
		}
		if owned["a"] < 20 || owned["b"] < 20 || owned["a"]+owned["b"] != 100 {
			t.Errorf("owners of 100 names: %v; want the trusted a and b alone, about half each", owned)
		}
		all[0].stop()
		if got := ask(all[2], "docker.io/library/app:1"); got != "b" {
			t.Errorf("%s answered without a; want the other trusted node, b", got)
		}
		all[1].stop()
		if got := ask(all[2], "docker.io/library/app:1"); got != "c" {
			t.Errorf("%s answered without a trusted node; want c to ask the upstream itself", got)
		}
		for _, n := range all[2:] {
			if got := n.asked.Load(); got != 0 {
				t.Errorf("%s, which is not trusted, was asked %d times; want never", n.id, got)
			}
		}
	})
}

func TestAnOrdinaryMemberProvesAManifestAndNothingElse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, holder := range []string{"b", "c"} {
			f := newTestFarm(t, "c")
			all := f.nodes("a", "b", "c")
			raw := []byte(`{"mediaType":"` + oci.MediaTypeOCIIndex + `"}`)
			d := oci.FromBytes(oci.SHA256, raw)
			for _, n := range all {
				n.answer = &Answer{MediaType: "text/html", Body: raw, Linked: true, Visibility: Public, Via: []string{"x"}}
			}
			all[0].AddHolder(d, holder)
			a, ok := all[0].AskHolders(t.Context(), d, Question{Kind: GetManifest, Repository: testRepo, Reference: oci.Reference{Digest: d}}, false)
			want := Answer{Digest: d, MediaType: "text/html", Body: raw, Linked: true, Visibility: Public, Via: []string{"x", "b"}}
			if holder == "c" {
				want = Answer{Digest: d, MediaType: oci.MediaTypeOCIIndex, Size: int64(len(raw)), Body: raw}
			}
			if got := fmt.Sprint(a); !ok || got != fmt.Sprint(want) {
				t.Errorf("AskHolders = %s, %v; want %v", got, ok, want)
			}
			if got := all[0].AskMembers(t.Context(), Question{Kind: ListTags, Repository: testRepo}); len(got) != 1 || got[0].Via[1] != "b" {
				t.Errorf("AskMembers = %v; want the answer of b alone", got)
			}
		}
	})
}

func TestATrustedNodeFindsAManifestThroughItsOwnerOnTheRing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t, "b", "c", "d")
		all := f.nodes("a", "b", "c", "d")
		a, c := all[0], all[2]
		time.Sleep(time.Minute)
		data, d := ownedBy(t, a.known.View(), "b", "elsewhere")
		c.keep(t, data)
		c.answer = &Answer{Body: data}
		time.Sleep(time.Second)
		q := Question{Kind: GetManifest, Repository: testRepo, Reference: oci.Reference{Digest: d}}
		if got, ok := a.AskHolders(t.Context(), d, q, false); !ok || string(got.Body) != string(data) {
			t.Errorf("AskHolders = %v, %v; want the manifest that c has announced to b", got, ok)
		}
		_, missing := ownedBy(t, a.known.View(), "b", "nowhere")
		f.cutOff("d", true) // a question to it would take a second
		all[3].stop()
		began := time.Now()
		if _, ok := a.AskHolders(t.Context(), missing, q, false); ok || time.Since(began) > 0 {
			t.Errorf("AskHolders of a manifest that nobody has = %v after %v; want only its owner asked", ok, time.Since(began))
		}
	})
}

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

// FuzzManifestOfAMember has an ordinary member answer the question for a manifest with any content. Only the right bytes are
// accepted, and nothing else that the member says.
func FuzzManifestOfAMember(f *testing.F) {
	raw := []byte(`{"mediaType":"` + oci.MediaTypeOCIIndex + `"}`)
	d := oci.FromBytes(oci.SHA256, raw)
	f.Add(raw, "text/html", int64(-1))
	f.Add([]byte("{}"), oci.MediaTypeOCIIndex, int64(len(raw)))
	f.Fuzz(func(t *testing.T, body []byte, mediaType string, size int64) {
		synctest.Test(t, func(t *testing.T) {
			all := newTestFarm(t, "b").nodes("a", "b")
			all[1].answer = &Answer{Digest: d, MediaType: mediaType, Size: size, Body: body, Linked: true, Visibility: Public}
			all[0].AddHolder(d, "b")
			a, ok := all[0].AskHolders(t.Context(), d, Question{Kind: GetManifest, Repository: testRepo, Reference: oci.Reference{Digest: d}}, false)
			want := Answer{Digest: d, MediaType: oci.MediaTypeOCIIndex, Size: int64(len(raw)), Body: raw}
			if ok && fmt.Sprint(a) != fmt.Sprint(want) {
				t.Errorf("AskHolders = %v; want %v, or nothing", a, want)
			}
		})
	})
}
