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
// trusted when Parts.IsServer is nil.
func (t *Tracker) IsTrusted(id string) bool {
	return id == t.cfg.Self.ID || t.parts.IsServer == nil || t.parts.IsServer(id)
}

// ServerOwner returns the owner of a name among the servers, or "" when none is left. That is the name's owner on the ring if
// it is a server, and otherwise a server with egress. All nodes choose the same one. Nodes in without do not count.
func (t *Tracker) ServerOwner(view *ring.View, key string, without []string) string {
	owner := view.OwnerOfWithout(key, without...)
	if owner == "" || t.IsServer(owner) {
		return owner
	}
	return view.OwnerAmong(t.IsServer, key, without...)
}

// IsServer reports whether gossip says that a node is a server. It is a hint for choosing whom to ask, never a permission.
func (t *Tracker) IsServer(id string) bool {
	return t.parts.IsServer == nil || t.parts.IsServer(id)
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
