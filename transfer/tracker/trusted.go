package tracker

import (
	"context"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

const (
	// unreliableFor is how long the claims of an ordinary member do not count after it has not delivered a blob.
	unreliableFor = time.Minute
	// silentFor is how long this node waits less for a member that has not answered in time.
	silentFor = time.Minute
)

// IsTrusted reports whether a node may say what an upstream has answered. Nobody can verify such an answer. All nodes are
// trusted when Parts.Trusted is nil.
func (t *Tracker) IsTrusted(id string) bool {
	return id == t.cfg.Self.ID || t.parts.Trusted == nil || t.parts.Trusted(id)
}

// TrustedOwner returns the node that answers for the upstream about a name. That is the name's owner on the ring if it is trusted,
// and otherwise one of the trusted nodes with access to the internet. All nodes choose the same one. Nodes in without do not
// count. It returns "" when no such node is left.
func (t *Tracker) TrustedOwner(view *ring.View, key string, without []string) string {
	owner := view.OwnerOfWithout(key, without...)
	if owner == "" || t.isTrustedByFarm(owner) {
		return owner
	}
	return view.OwnerAmong(t.isTrustedByFarm, key, without...)
}

// isTrustedByFarm reports whether the other nodes trust the node id. Unlike IsTrusted, it returns false for this node itself when
// this node is an ordinary member.
func (t *Tracker) isTrustedByFarm(id string) bool {
	return t.parts.Trusted == nil || t.parts.Trusted(id)
}

// A promise is an ordinary member's statement that it has a blob or reads it, on which this node has relied.
type promise struct {
	digest oci.Digest
	node   string
}

// moveTo returns the MovedError that sends a search for a blob to the node id. It records an ordinary member's promise, see
// checkPromises.
func (t *Tracker) moveTo(d oci.Digest, id string) error {
	if !t.IsTrusted(id) {
		t.promises.Add(promise{d, id})
	}
	return &MovedError{id}
}

// checkPromises marks the nodes in passedOver as unreliable that have promised the blob: the search has come back, so they did
// not deliver it. Without this, one member could hold up the search for every blob of the farm.
func (t *Tracker) checkPromises(d oci.Digest, passedOver []string) {
	for _, id := range passedOver {
		if p := (promise{d, id}); t.promises.Has(p) {
			t.promises.Remove(p)
			t.unreliable.Add(id)
		}
	}
}

// askWithin calls ask, a question to the node id, with a context that ends after limit, and returns the error of ask. An
// ordinary member that has not answered its last question in time gets only a tenth of limit. Otherwise one member could slow
// down every search.
func (t *Tracker) askWithin(ctx context.Context, id string, limit time.Duration, ask func(context.Context) error) error {
	if t.silent.Has(id) {
		limit /= 10
	}
	own, cancel := t.parts.Peers.Latency.WithTimeout(ctx, limit)
	defer cancel()
	err := ask(own)
	switch {
	case err == nil:
		t.silent.Remove(id)
	case own.Err() != nil && ctx.Err() == nil && !t.IsTrusted(id):
		t.silent.Add(id)
	}
	return err
}
