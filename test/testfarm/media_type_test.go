package testfarm_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
	copiespb "github.com/pullonce/pullonce/proto/copies"
	"github.com/pullonce/pullonce/test/attacker"
)

// sendReplica stores raw on a node, as a replica with this media type.
func sendReplica(t *testing.T, target *attacker.Target, raw []byte, mediaType string) {
	t.Helper()
	stream, err := target.Copies.Store(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	d, size := oci.FromBytes(oci.SHA256, raw).String(), int64(len(raw))
	// CloseAndRecv returns the error of a Send.
	_ = stream.Send(&copiespb.StoreRequest{Head: &copiespb.StoreRequest_Head{Digest: d, Size: size, MediaType: mediaType}})
	for part := range slices.Chunk(raw, 64<<10) {
		_ = stream.Send(&copiespb.StoreRequest{Data: part})
	}
	_ = stream.Send(&copiespb.StoreRequest{End: &copiespb.StoreRequest_End{Digest: d, Size: size}})
	if reply, err := stream.CloseAndRecv(); err != nil || reply.GetStatus() != copiespb.StoreReply_STATUS_STORED {
		t.Fatalf("Store = %v, %v; want STORED", reply, err)
	}
}

// Mallory sends the nodes a manifest that is new at the upstream, as a replica with a false media type.
func TestAMemberDoesNotDecideTheMediaTypeOfAManifest(t *testing.T) {
	t.Parallel()
	a := stealMember(t)
	m := image(t, a.farm, 5650, "library/new", "latest", 5000)
	for _, target := range a.targets {
		sendReplica(t, target, m.Raw, "text/plain")
	}
	for _, n := range a.honest {
		for _, ref := range []string{"latest", m.Digest.String()} {
			r := n.Ask(t.Context(), http.MethodGet, "library/new/manifests/"+ref, acceptAll...)
			if got := r.Header.Get("Content-Type"); r.Status != http.StatusOK || got != m.MediaType {
				t.Errorf("GET of %s at %s = %d, %s; want the media type %s", ref, n.ID(), r.Status, got, m.MediaType)
			}
		}
	}
}

// A node stores the media type of a pulled manifest, and lists it with the recovery notes. Mallory's manifest is nearly all media type.
func TestAHugeMediaTypeHidesNoNotesFromARecovery(t *testing.T) {
	t.Parallel()
	a := stealMember(t)
	raw := []byte(`{"mediaType":"` + strings.Repeat("x", oci.MaxManifestBytes-len(`{"mediaType":""}`)) + `"}`)
	d := oci.FromBytes(oci.SHA256, raw)
	put := state.PutManifest{Repository: "stolen", Descriptor: oci.Descriptor{MediaType: oci.MediaTypeOCIManifest, Digest: d, Size: int64(len(raw))}}
	a.farm.Eventually("the push", func() bool {
		for _, target := range a.targets {
			_, _ = target.Catalog.Apply(t.Context(), &catalogpb.ApplyRequest{Catalog: a.catalog(t), Command: state.Command{Do: put}.Marshal()})
		}
		return a.targets[0].Ask(t.Context(), a.catalog(t), &catalogpb.Question{Kind: catalogpb.Question_KIND_HOLDS, Digest: d.String()}).GetFound()
	})
	sendReplica(t, a.targets[0], raw, "")
	puller := a.honest[1]
	hostedAt(t, puller, "stolen").do(http.MethodHead, "/manifests/"+d.String(), nil, acceptAll...)
	if _, err := a.targets[1].Copies.Offer(t.Context(), &copiespb.OfferRequest{Digests: []string{d.String()}}); err != nil {
		t.Fatal(err)
	}
	claim := &copiespb.AddNotesRequest_Item{Digest: d.String(), Note: make([]byte, state.MaxNote)}
	if _, err := a.targets[1].Copies.AddNotes(t.Context(), &copiespb.AddNotesRequest{Items: []*copiespb.AddNotesRequest_Item{claim}}); err != nil {
		t.Fatal(err)
	}
	r, err := a.honest[2].Admin().RecoverCatalog(t.Context(), adminapi.Recovery{Force: true})
	if err != nil || slices.Contains(r.Silent, puller.ID()) {
		t.Errorf("recover = %+v, %v; want it to read the notes of %s", r, err, puller.ID())
	}
}
