package catalog

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted/access"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// notesPatience replaces Config.Ask in a question for recovery notes. One note with very many tags takes seconds, and must not keep a
// node from reading the others.
const notesPatience = time.Minute

// ask returns the answer to a question. The leader answers, so that the answer has everything that was committed before.
// With stale, this node's replica or any voter answers, and recent writes may be missing. The error is ErrNoQuorum when
// nobody answers in time, and oci.ErrDenied when only trusted nodes may ask and this node is none.
func (c *Catalog) ask(ctx context.Context, q *catalogpb.Question, stale bool) (*catalogpb.Answer, error) {
	q.NoClient = access.CallerOf(ctx).Arrived.IsZero()
	own := c.local.current()
	if stale && own != nil && (isAboutSettings(q) || !c.isBehind(own)) {
		return own.machine.View().Answer(q)
	}
	began := time.Now()
	var answer *catalogpb.Answer
	timeout := c.cfg.Ask
	if q.GetKind() == catalogpb.Question_KIND_NOTES {
		timeout = notesPatience
	}
	local := func(ctx context.Context, r *replica) (err error) {
		answer, err = c.answerAsLeader(ctx, r, q)
		return err
	}
	remote := func(ctx context.Context, client catalogpb.CatalogClient, catalog string) (*catalogpb.Redirect, error) {
		ctx, cancel := c.parts.Latency.WithTimeout(ctx, timeout)
		defer cancel()
		reply, err := client.Query(ctx, &catalogpb.QueryRequest{Catalog: catalog, Stale: stale, Question: q})
		if err != nil {
			return nil, callError(err, errNotLeader) // asking again does no harm
		}
		answer = reply.GetAnswer()
		return reply.GetRedirect(), nil
	}
	var err error
	if stale {
		err = c.atAnyVoter(ctx, remote)
	} else {
		err = c.atLeader(ctx, local, remote)
	}
	if stale && own != nil && err != nil {
		return own.machine.View().Answer(q)
	}
	c.meters.observe(kindRead, began, err)
	return answer, err
}

// isAboutSettings reports whether q asks for settings. Only trusted nodes may, and a node with a replica reads them without the
// network.
func isAboutSettings(q *catalogpb.Question) bool {
	return q.GetKind() == catalogpb.Question_KIND_SETTING || q.GetKind() == catalogpb.Question_KIND_SETTINGS
}

// isBehind reports whether the catalog has no quorum and another node has applied more of the log than r.
func (c *Catalog) isBehind(r *replica) bool {
	if !c.outage.ongoing() {
		return false
	}
	for _, reply := range c.members.recentReplies() {
		if reply.GetCatalog() == r.catalog && reply.GetApplied() > max(r.raft.AppliedIndex(), r.machine.View().Index()) {
			return true
		}
	}
	return false
}

// NobodyKnows reports whether the catalog has no quorum, and neither this node's replica nor its log has the setting with that key.
// It reports false when a node that answers knows a leader or has applied more, and when the log cannot be read.
func (c *Catalog) NobodyKnows(key string) bool {
	r := c.local.current()
	if r == nil || !c.outage.ongoing() || c.route().leader != "" || c.isBehind(r) {
		return false
	}
	view := r.machine.View()
	for i := view.Index() + 1; i <= r.raft.LastIndex(); i++ { // these entries may have been committed
		var entry raft.Log
		if r.store.GetLog(i, &entry) != nil || bytes.Contains(entry.Data, []byte(key)) {
			return false
		}
	}
	return view.Index() > 0 && len(view.Setting(key)) == 0
}

// atAnyVoter calls remote with a client for one other voter after the other until one answers, whether or not there is a leader.
// It starts with the leader, then the voter that has applied most of the log. Any error other than errNotLeader ends the search
// and is returned. The error is ErrNoQuorum when ctx ends, or no voter answers.
func (c *Catalog) atAnyVoter(ctx context.Context, remote remoteCall) error {
	c.awaitVoters(ctx)
	last := errors.New("no voter can be reached")
	for _, node := range c.votersByProgress(c.route()) {
		if node == c.cfg.Node || c.outage.ongoing() && c.members.answeredAt(node).IsZero() {
			continue
		}
		call, cancel := c.parts.Latency.CancelWhen(ctx, func(ran time.Duration) bool { return c.isSilent(ran, c.members.answeredAt(node)) })
		_, last = c.askLeader(call, node, remote)
		cancel()
		if !errors.Is(last, errNotLeader) {
			return last
		}
	}
	return noQuorum(ctx, last)
}

// awaitVoters blocks while this node knows other trusted members but no voter, as just after its start. After Config.Patience
// it begins an outage, during which it returns at once. It also returns when ctx ends.
func (c *Catalog) awaitVoters(ctx context.Context) {
	for began := time.Now(); len(c.route().servers) == 0 && !c.outage.ongoing() && len(c.members.others()) > 0; {
		if c.isSilent(time.Since(began), time.Time{}) {
			c.outage.begin()
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(retryPause):
		}
	}
}

// answerAsLeader answers a question from r with everything that was committed before the call. The error is
// errNotLeader when r does not lead. For the question which digests are in use it is ErrTwoFarms while members of
// another farm are here, because the other farm may need the digests.
func (c *Catalog) answerAsLeader(ctx context.Context, r *replica, q *catalogpb.Question) (*catalogpb.Answer, error) {
	if q.GetKind() == catalogpb.Question_KIND_HOLDS_ALL && c.otherFarm() != "" {
		return nil, ErrTwoFarms
	}
	view, err := r.read(ctx)
	if err != nil {
		return nil, err
	}
	a, err := view.Answer(q)
	c.observeRead(q, a)
	return a, err
}

// read returns the leader's state with everything that was committed before the call. The error is errNotLeader when r does not
// lead, or when no majority confirms it within Config.Ask. It is ErrNoQuorum when ctx ends or r is closed first. read can also fail
// when the log has a command of a later release.
func (r *replica) read(ctx context.Context) (state.View, error) {
	index, err := r.readIndex(ctx)
	if err != nil {
		return state.View{}, err
	}
	if err := r.awaitIndex(ctx, index); err != nil {
		return state.View{}, err
	}
	return r.machine.View(), nil
}

// Query answers a question from this node's replica. With p.Stale any replica of the catalog answers, otherwise only
// the leader. When this node cannot answer, the reply has no answer but a redirect with the reason and the known
// leader. It fails when a node that is not trusted asks for settings.
func (s *server) Query(ctx context.Context, p *catalogpb.QueryRequest) (*catalogpb.QueryReply, error) {
	if isAboutSettings(p.GetQuestion()) {
		if err := s.catalog.checkTrusted(ctx); err != nil {
			return nil, err
		}
	}
	r := s.catalog.local.current()
	var answer *catalogpb.Answer
	err := errNotLeader
	switch {
	case r == nil || r.catalog != p.GetCatalog():
	case p.GetStale():
		answer, err = r.machine.View().Answer(p.GetQuestion())
	case r.leads():
		answer, err = s.catalog.answerAsLeader(ctx, r, p.GetQuestion())
	}
	if err != nil {
		return &catalogpb.QueryReply{Redirect: s.catalog.redirectOf(err)}, nil
	}
	return &catalogpb.QueryReply{Answer: answer}, nil
}

// Index returns the catalog's current log index, for NoteTag.Base and NoteEntry.Index in a note that is written before its
// command. The error is ErrNoQuorum when no leader answers.
func (c *Catalog) Index(ctx context.Context) (uint64, error) {
	index, _, err := c.readIndex(ctx)
	return index, err
}
