package testfarm_test

import (
	"net/http"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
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
