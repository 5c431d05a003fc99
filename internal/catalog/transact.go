package catalog

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// An Observer validates and monitors client operations on hosted manifests. The Catalog calls it only on the leader.
type Observer interface {
	// Check is called before Catalog.Apply applies an action. If it returns an error, the action is rejected with that
	// error in Result.Err. Check must not block.
	Check(v View, action Action) error
	// Surround is called for an action that deletes a tag, a manifest or a blob that may be in use, after Check. It
	// returns the actions to apply before and after it, in one transaction. Surround must not block.
	Surround(v View, action Action) (before, after []Action)
	// Pushed is called after a manifest is stored and before the client receives a response. It may call Catalog
	// methods.
	//
	// index is the command's log index, node is the node that received the push, and user is empty for an anonymous
	// client. For a PutTag action, put contains only the repository, digest and tag.
	Pushed(ctx context.Context, put PutManifest, index uint64, node, user string)
	// Pulled is called when a client requests an existing manifest, by tag or digest. It must not block.
	Pulled(repository string, d oci.Digest)
}

func (c *Catalog) check(v View, action Action) error {
	if c.observer == nil {
		return nil
	}
	return c.observer.Check(v, action)
}

// applyObserved applies a command from Catalog.Apply on the leader's replica r, subject to the Observer's Check and
// Surround. It returns the same errors as replica.applyChecked.
func (c *Catalog) applyObserved(ctx context.Context, r *replica, command Command) (Result, error) {
	do, event := state.Split(command.Do)
	if c.observer == nil || !isDeletion(do) {
		result, err := r.applyChecked(ctx, command, c.check)
		if err == nil && event != nil && isSetting(do) { // an operator's change, such as a new user
			r.announceCommit(ctx)
		}
		return result, err
	}

	var rejection error
	var position int
	results, err := r.transact(ctx, func(v View) ([]Action, error) {
		if rejection = c.check(v, do); rejection != nil {
			return nil, nil
		}
		before, after := c.observer.Surround(v, do)
		position = len(before)
		return slices.Concat(before, []Action{command.Do}, after), nil
	})

	switch {
	case errors.Is(err, ErrUncertain):
		return Result{}, err
	case err != nil: // nothing was appended
		return Result{}, errNotLeader
	case rejection != nil:
		return Result{Err: rejection}, nil
	}
	return results[position], nil
}

// announceCommit tells the followers which entries are committed, which an idle leader does only after a delay. This
// matters for users and permissions, which each server reads from its own replica. A failure leaves only that delay.
func (r *replica) announceCommit(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, r.cfg.Heartbeat)
	defer cancel()
	_, _ = r.await(ctx, r.raft.Barrier(r.cfg.Heartbeat))
}

func isSetting(action Action) bool {
	switch action.(type) {
	case SetSetting, SwapSetting:
		return true
	}
	return false
}

func isDeletion(action Action) bool {
	switch do := action.(type) {
	case DeleteTag, DeleteManifest:
		return true
	case RemoveRepoLink:
		return !do.IfUnused
	}
	return false
}

// observeWrite notifies the Observer if action stored a manifest or a tag. node is the member that received the push.
func (c *Catalog) observeWrite(ctx context.Context, node, user string, action Action, result Result) {
	action, _ = state.Split(action)
	if tag, ok := action.(PutTag); ok {
		action = PutManifest{
			Repository: tag.Repository,
			Descriptor: oci.Descriptor{Digest: tag.Digest},
			Tags:       []string{tag.Tag},
		}
	}

	put, ok := action.(PutManifest)
	if !ok || result.Err != nil || c.observer == nil {
		return
	}

	c.observer.Pushed(ctx, put, result.Index, node, user)
}

// userOf returns the user name for creds. It returns "" unless action pushes a manifest or a tag.
func (c *Catalog) userOf(ctx context.Context, creds auth.Credential, action Action) string {
	_, putsManifest := action.(PutManifest)
	_, putsTag := action.(PutTag)
	isPush := putsManifest || putsTag
	if creds == "" || !isPush {
		return ""
	}
	// The user name is only informational, so a failed lookup does not fail the push.
	g, _ := c.deps.Authorizer.Grant(ctx, c.cfg.Node, creds)
	return g.User
}

// observeRead notifies the Observer of a client's successful tag or manifest lookup.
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
	v, err := r.read(ctx, nil)
	if err != nil {
		return View{}, noQuorum(ctx, err)
	}
	return v, nil
}

// Transact calls decide with the catalog's current content and applies the returned actions in order. It returns one
// Result per action. Other writes are blocked during the transaction, so decide must not block.
//
// Transact returns ErrNoQuorum if this node is not the leader, and passes on any error from decide. If it returns
// ErrUncertain, some or all of the actions may have been applied.
func (c *Catalog) Transact(ctx context.Context, decide func(View) ([]Action, error)) ([]Result, error) {
	r, err := c.leading(c.ID())
	if err != nil {
		return nil, noQuorum(ctx, err)
	}
	return r.transact(ctx, decide)
}

func (r *replica) transact(ctx context.Context, decide func(View) ([]Action, error)) ([]Result, error) {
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

// appendLocked calls decide and submits the resulting actions to raft, without waiting for them to commit. It returns
// ErrUncertain if the term changes, in which case some actions may already have been submitted. The caller must hold
// r.appending.
func (r *replica) appendLocked(ctx context.Context, decide func(View) ([]Action, error)) ([]raft.ApplyFuture, error) {
	term := r.raft.CurrentTerm()
	// Wait for in-flight writes so that decide sees their effects.
	if err, waited := r.await(ctx, r.raft.Barrier(0)); err != nil || !waited {
		return nil, noQuorum(ctx, err)
	}

	view := r.machine.View()
	actions, err := decide(view)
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
		futures = append(futures, r.raft.ApplyLog(Command{Time: now, Do: view.Describe(do)}.Entry(), 0))
	}

	return futures, nil
}
