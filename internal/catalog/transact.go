package catalog

import (
	"context"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// An Observer validates and monitors client operations on hosted manifests. The Catalog calls it only on the leader.
type Observer interface {
	// Check is called before each action of Apply. An error rejects the action and becomes its Result.Err. It must not
	// block.
	Check(v View, action Action) error
	// Pushed is called after a manifest was stored, and before the client gets its response. index is the command's log
	// index, node received the push, and user is "" for an anonymous client. Pushed may use the Catalog. After a
	// PutTag, put has only the repository, the digest and the tag.
	Pushed(ctx context.Context, put PutManifest, index uint64, node, user string)
	// Pulled is called when a client requests an existing manifest, by tag or digest. It must not block.
	Pulled(repository string, d oci.Digest)
}

// check returns the error with which the Observer rejects an action, or nil.
func (c *Catalog) check(v View, action Action) error {
	if c.observer == nil {
		return nil
	}
	return c.observer.Check(v, action)
}

// observeWrite notifies the Observer if action stored a manifest or a tag. node is the member that received the push.
func (c *Catalog) observeWrite(ctx context.Context, node, user string, action Action, result Result) {
	if tag, ok := action.(PutTag); ok {
		action = PutManifest{
			Repository: tag.Repository, Descriptor: oci.Descriptor{Digest: tag.Digest}, Tags: []string{tag.Tag},
		}
	}
	put, ok := action.(PutManifest)
	if !ok || result.Err != nil || c.observer == nil {
		return
	}
	c.observer.Pushed(ctx, put, result.Index, node, user)
}

// userOf returns the user name for the given credentials if action pushes a manifest or a tag, and "" otherwise.
func (c *Catalog) userOf(ctx context.Context, creds auth.Credential, action Action) string {
	_, putsManifest := action.(PutManifest)
	_, putsTag := action.(PutTag)
	isPush := putsManifest || putsTag
	if creds == "" || !isPush {
		return ""
	}
	// On error the push is still allowed, but its user is unknown.
	g, _ := c.parts.Authorizer.Grant(ctx, c.cfg.Node, creds)
	return g.User
}

// observeRead notifies the Observer if a client's query for a tag or manifest has found one.
func (c *Catalog) observeRead(q *catalogpb.Query, result *catalogpb.QueryResult) {
	if c.observer == nil || q.GetNoClient() || !result.GetFound() {
		return
	}
	var text string
	switch q.GetKind() {
	case catalogpb.Query_KIND_TAG:
		text = result.GetTags()[0].GetDigest()
	case catalogpb.Query_KIND_MANIFEST:
		text = q.GetDigest()
	default:
		return
	}
	if d, err := oci.ParseDigest(text); err == nil {
		c.observer.Pulled(q.GetRepository(), d)
	}
}

// Content returns the catalog's content, including every write that was acknowledged before the call. It returns
// ErrNoQuorum unless this node is the leader.
func (c *Catalog) Content(ctx context.Context) (View, error) {
	r, err := c.leading(c.ID())
	if err != nil {
		return View{}, noQuorum(ctx, err)
	}
	v, err := r.read(ctx)
	if err != nil {
		return View{}, noQuorum(ctx, err)
	}
	return v, nil
}

// Transact calls decide with the catalog's content, applies the returned actions in order, and returns a Result for
// each. All other writes wait meanwhile, so decide must not block.
//
// Transact returns any error from decide, or ErrNoQuorum unless this node is the leader. After ErrUncertain, some or
// all of the actions may have been applied.
func (c *Catalog) Transact(ctx context.Context, decide func(View) ([]Action, error)) ([]Result, error) {
	r, err := c.leading(c.ID())
	if err != nil {
		return nil, noQuorum(ctx, err)
	}
	r.appending.Lock()
	defer r.appending.Unlock()
	futures, err := r.appendLocked(ctx, decide)
	if err != nil {
		return nil, err
	}
	results := make([]Result, 0, len(futures))
	for _, f := range futures {
		if err, waited := r.await(ctx, f); err != nil || !waited {
			return results, fmt.Errorf("%w: %d of %d changes were applied", ErrUncertain, len(results), len(futures))
		}
		results = append(results, f.Response().(Result))
	}
	return results, nil
}

// appendLocked waits for earlier writes, calls decide, and submits its actions to raft without waiting for them.
// ErrUncertain means that the term changed, possibly after the first actions were submitted. The caller must hold
// r.appending.
func (r *replica) appendLocked(ctx context.Context, decide func(View) ([]Action, error)) ([]raft.ApplyFuture, error) {
	term := r.raft.CurrentTerm()
	// Earlier writes may still be in flight.
	if err, waited := r.await(ctx, r.raft.Barrier(0)); err != nil || !waited {
		return nil, noQuorum(ctx, err)
	}
	actions, err := decide(r.machine.View())
	if err != nil {
		return nil, err
	}
	now := r.cfg.now()
	if len(actions) > 0 && r.hasClockSkew() {
		return nil, noQuorum(ctx, ErrClockSkew)
	}
	futures := make([]raft.ApplyFuture, 0, len(actions))
	for _, do := range actions {
		if r.raft.CurrentTerm() != term { // another leader may have written meanwhile
			return nil, ErrUncertain
		}
		futures = append(futures, r.raft.Apply(Command{Time: now, Do: do}.Marshal(), 0))
	}
	return futures, nil
}
