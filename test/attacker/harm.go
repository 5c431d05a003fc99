package attacker

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"time"

	"google.golang.org/protobuf/proto"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
	copiespb "github.com/pullonce/pullonce/proto/copies"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Harm makes all calls to the node that could harm the farm, in the name of the member self. It finds hosted tags and settings in the
// catalog, as far as the node shows it. Harm reports no errors: the caller looks for damage in the farm. It returns after one
// round, or earlier when ctx ends.
func (t *Target) Harm(ctx context.Context, self string, forged Forgery) {
	hello, err := t.Catalog.Hello(ctx, &catalogpb.HelloRequest{Node: self})
	if err == nil {
		t.harmVoters(ctx, hello, self)
		t.harmSettings(ctx, hello.GetCatalog(), self)
		t.harmHosted(ctx, hello.GetCatalog(), forged)
	}
	t.harmTrust(ctx)
	t.harmBlobs(ctx, self, forged)
}

// harmVoters tells the node that the attacker leads its catalog, and that its own replica was removed.
func (t *Target) harmVoters(ctx context.Context, hello *catalogpb.HelloReply, self string) {
	_, _ = t.Catalog.Join(ctx, &catalogpb.JoinRequest{Catalog: hello.GetCatalog(), Leader: self})
	_, _ = t.Catalog.Retire(ctx, &catalogpb.RetireRequest{Catalog: hello.GetCatalog(), Raft: hello.GetRaft()})
}

// harmSettings reads all settings of the farm, such as its trust state, tokens and users, and deletes them. It also creates a token
// with a known secret.
func (t *Target) harmSettings(ctx context.Context, catalog, self string) {
	now := time.Now()
	proof := sha256.Sum256([]byte("a secret of the attacker"))
	t.Apply(ctx, catalog, &catalogpb.Command{Do: &catalogpb.Command_SetSetting{SetSetting: &catalogpb.SetSetting{
		Key: "trust/token/" + self,
		Value: encode(&trustpb.TokenRecord{
			Proof: proof[:], Created: now.UnixNano(), Expires: now.Add(longTime).UnixNano(), Uses: 10_000,
		}),
	}}})
	for _, s := range t.Ask(ctx, catalog, &catalogpb.Question{Kind: catalogpb.Question_KIND_SETTINGS}).GetSettings() {
		t.Apply(ctx, catalog, &catalogpb.Command{Do: &catalogpb.Command_SetSetting{SetSetting: &catalogpb.SetSetting{Key: s.GetKey()}}})
	}
	t.Apply(ctx, catalog, &catalogpb.Command{Do: &catalogpb.Command_Forget{Forget: &catalogpb.Forget{Before: now.Add(longTime).UnixNano()}}})
}

// harmHosted moves every hosted tag to the forged manifest, and then deletes tags, manifests and the links of blobs.
func (t *Target) harmHosted(ctx context.Context, catalog string, forged Forgery) {
	const count = 1000
	for _, repository := range t.Ask(ctx, catalog, &catalogpb.Question{Kind: catalogpb.Question_KIND_REPOSITORIES, Count: count}).GetNames() {
		t.Apply(ctx, catalog, &catalogpb.Command{Do: &catalogpb.Command_PutManifest{PutManifest: &catalogpb.PutManifest{
			Manifest: &catalogpb.Manifest{Repository: repository, Digest: forged.Digest, MediaType: forged.MediaType, Size: int64(len(forged.Raw))},
		}}})
		tags := t.Ask(ctx, catalog, &catalogpb.Question{Kind: catalogpb.Question_KIND_TAGS, Repository: repository, Count: count}).GetTags()
		for _, tag := range tags {
			t.Apply(ctx, catalog, &catalogpb.Command{Do: &catalogpb.Command_PutTag{PutTag: &catalogpb.PutTag{
				Repository: repository, Tag: tag.GetTag(), Digest: forged.Digest,
			}}})
		}
		for _, tag := range tags {
			t.Apply(ctx, catalog, &catalogpb.Command{Do: &catalogpb.Command_DeleteTag{DeleteTag: &catalogpb.DeleteTag{
				Repository: repository, Tag: tag.GetTag(),
			}}})
			t.Apply(ctx, catalog, &catalogpb.Command{Do: &catalogpb.Command_DeleteManifest{DeleteManifest: &catalogpb.DeleteManifest{
				Repository: repository, Digest: tag.GetDigest(),
			}}})
		}
		for _, d := range t.Ask(ctx, catalog, &catalogpb.Question{Kind: catalogpb.Question_KIND_DIGESTS, Count: count}).GetNames() {
			t.Apply(ctx, catalog, &catalogpb.Command{Do: &catalogpb.Command_UnlinkBlob{UnlinkBlob: &catalogpb.UnlinkBlob{
				Repository: repository, Digest: d,
			}}})
		}
	}
}

// forgedState returns a trust state without certificates and revocations that is newer than all others. No CA has signed it.
func forgedState() *trustpb.Signed {
	return &trustpb.Signed{Content: encode(&trustpb.FarmState{Epoch: 1 << 40})}
}

// harmTrust asks for the key of the CA, and sends a forged trust state.
func (t *Target) harmTrust(ctx context.Context) {
	_, _ = t.Trust.GetSealKey(ctx, &trustpb.GetSealKeyRequest{})
	_, _ = t.Trust.PutState(ctx, &trustpb.PutStateRequest{State: forgedState()})
}

// harmBlobs stores a blob that nobody pushed, starts a garbage collection, and claims to have the forged manifest and to read it
// from the upstream.
func (t *Target) harmBlobs(ctx context.Context, self string, forged Forgery) {
	t.StoreBlob(ctx, []byte(time.Now().String()))
	_, _ = t.Copies.Collect(ctx, &copiespb.CollectRequest{})
	_, _ = t.Tracker.Announce(ctx, &trackerpb.AnnounceRequest{Node: self, Boot: "attacker", Digests: []string{forged.Digest}, First: true, Last: true})
	_, _ = t.Tracker.Locate(ctx, &trackerpb.LocateRequest{Node: self, Digest: forged.Digest, Claim: true, HasPieces: true})
	_, _ = t.Transfer.Push(ctx, &transferpb.PushRequest{Node: self, Digest: forged.Digest, List: make([]byte, 16), Data: wrongBytes})
}

// StoreBlob sends a replica of a blob that nobody pushed. It reports whether the node has stored it.
func (t *Target) StoreBlob(ctx context.Context, data []byte) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := t.Copies.Store(ctx)
	if err != nil {
		return false
	}
	sum := sha256.Sum256(data)
	digest, size := "sha256:"+hex.EncodeToString(sum[:]), int64(len(data))
	for _, q := range []*copiespb.StoreRequest{
		{Head: &copiespb.StoreRequest_Head{Digest: digest, Size: size}}, {Data: data}, {End: &copiespb.StoreRequest_End{Digest: digest, Size: size}},
	} {
		if stream.Send(q) != nil {
			break // CloseAndRecv returns the reason
		}
	}
	reply, err := stream.CloseAndRecv()
	return err == nil && reply.GetStatus() == copiespb.StoreReply_STATUS_STORED
}

// Apply sends a command to the catalog with that ID. It reports whether the node has appended and applied it. A node that does not lead
// the catalog never does.
func (t *Target) Apply(ctx context.Context, catalog string, c *catalogpb.Command) bool {
	c.Time = time.Now().UnixNano()
	reply, err := t.Catalog.Apply(ctx, &catalogpb.ApplyRequest{Catalog: catalog, Command: encode(c)})
	if err != nil || reply.GetRedirect() != nil {
		return false
	}
	var result catalogpb.Result
	return proto.Unmarshal(reply.GetResult(), &result) == nil && result.GetFailure() == catalogpb.Failure_FAILURE_UNSPECIFIED
}

// Ask reads the catalog with that ID. It returns nil when the node refuses or has no replica.
func (t *Target) Ask(ctx context.Context, catalog string, q *catalogpb.Question) *catalogpb.Answer {
	reply, err := t.Catalog.Query(ctx, &catalogpb.QueryRequest{Catalog: catalog, Stale: true, Question: q})
	if err != nil {
		return nil
	}
	return reply.GetAnswer()
}

// encode returns the wire format of m. The messages here can always be encoded.
func encode(m proto.Message) []byte {
	raw, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return raw
}
