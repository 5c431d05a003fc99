package mirror

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// answerMember answers a question of q.Node, an ordinary member. It blocks until that member's share has a free slot; see enterShare.
// It fails with oci.ErrUnavailable above the member's rate limit, and otherwise as Document does.
func (m *Mirror) answerMember(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	if err := m.limitMember(q); err != nil {
		return tracker.Answer{}, err
	}
	return m.answerInShare(ctx, q)
}

// answerStatInShare answers a StatBlob question of package transfer or of a trusted node. Any member can cause such questions, so they
// wait for a slot in one common share, unless the answer is cached. It fails as Document does.
func (m *Mirror) answerStatInShare(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	if a, ok := m.links.blob(q.Repository, q.Reference.Digest); ok {
		return a, nil
	}
	return m.answerInShare(ctx, q)
}

// answerInShare waits for a slot in the share of q.Node, and answers q. A question holds only this slot, so a full share delays no
// other one. It fails as Document does.
func (m *Mirror) answerInShare(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	leave, err := m.upstreams.enterShare(ctx, q.Repository, q.Node)
	if err != nil {
		return tracker.Answer{}, err
	}
	// Requests to the upstream go on when the member ends its call, so the slot must outlast the call too. The key is unique.
	return share(ctx, &m.requests, fmt.Sprint("member ", m.questions.Add(1)), func(ctx context.Context) (tracker.Answer, error) {
		defer leave()
		count, err := m.limitVisibility(q)
		if err != nil {
			return tracker.Answer{}, err
		}
		defer count()
		if q.Node != "" {
			defer m.claimAnswers(q)
		}
		return m.answerFromUpstream(ctx, q)
	})
}

// readerFor returns the reader whose credentials this node uses for q at the upstream. A trusted node's question may use its own token
// and all credentials of this node. An ordinary member's question may use its own token, and the farm's credential in a shared
// repository. For a list of a public or shared repository, it may use all credentials of this node. In other repositories, the
// upstream must accept the member's token first.
//
// readerFor may ask the upstream. It fails with oci.ErrUnauthorized when a token is needed, and otherwise with the upstream's error. A
// node without internet access checks no token, and fails with oci.ErrUnavailable.
func (m *Mirror) readerFor(ctx context.Context, q tracker.Question) (transfer.Reader, error) {
	r := transfer.Reader{Repository: q.Repository, Node: q.Node, Token: q.Token}
	if q.Node == "" {
		return r, nil
	}
	if target := targetOf(q); hasDigest(target) { // the member's access check may have waited for a hanging upstream already
		v, _, _ := m.upstreams.visibilities.getFor(q.Repository, target)
		shared := v.FarmMayRead && m.upstreams.isShared(q.Repository) && age(v.At) < maxVisibilityAge
		if _, covered := m.cover(q.Repository, target, v); shared && covered {
			return r, nil
		}
	}
	about := questionAbout(tracker.GetVisibility, q.Repository, targetOf(q))
	about.Node = q.Node
	a, err := m.answerVisibility(ctx, about)
	if err != nil && !isMissing(err) {
		return r, err
	}
	v := visibilityIn(a)
	if err == nil && m.upstreams.isOpen(q.Repository, v) {
		if isList(targetOf(q)) { // a list causes no private read, and the caller checks the token if the list is private
			return localReader(q.Repository), nil
		}
		return r, nil
	}
	return r, m.allowToken(ctx, q, v)
}

// allowToken returns nil when the upstream accepts the token of an ordinary member for the target of q. v is the
// visibility of the repository. It fails as readerFor does.
func (m *Mirror) allowToken(ctx context.Context, q tracker.Question, v visibility) error {
	if q.Token == "" {
		return oci.ErrUnauthorized
	}
	if !m.hasEgress() { // the owner would count the check against the limits of this node
		return fmt.Errorf("check a token without internet access: %w", oci.ErrUnavailable)
	}
	r := access.Request{Repository: q.Repository, Target: targetOf(q)}
	r.Caller.Authorization = access.Credential("Bearer " + q.Token)
	permission, err := m.permissionOf(ctx, r, v)
	if err != nil {
		return err
	}
	return permission.Err()
}

const (
	// Each ordinary member may cause a burst of memberManifests manifest downloads, and then one every memberManifestEvery. Upstreams
	// count these requests: Docker Hub allows 100 in 6 h for an address without a login.
	memberManifests     = 50
	memberManifestEvery = 10 * time.Minute
	// All other questions together may come at this rate, and so many at once. Upstreams answer far more of them.
	memberQuestionRate, memberQuestions = 10, 1000
)

// A memberRate names one of the limits of an ordinary member.
type memberRate struct {
	node      string
	manifests bool // get manifests from an upstream; false for all other questions
}

// limiter returns the rate limiter with that name, and creates it if needed.
func (m *Mirror) limiter(key memberRate) *rate.Limiter {
	limit := rate.NewLimiter(memberQuestionRate, memberQuestions)
	if key.manifests {
		limit = rate.NewLimiter(rate.Every(memberManifestEvery), memberManifests)
	}
	known, _ := m.memberRates.LoadOrStore(key, limit)
	return known.(*rate.Limiter)
}

// limitMember counts q against the rate limit of q.Node, an ordinary member, and fails with oci.ErrUnavailable above it.
// Otherwise one member could use up the pull limit of all nodes. The member then asks another trusted node, or the upstream
// itself. A manifest on this node's disk does not count if the repository is known to have it.
func (m *Mirror) limitMember(q tracker.Question) error {
	key := memberRate{node: q.Node}
	if q.Kind == tracker.GetManifest {
		a, stored := m.storedManifest(q.Repository, q.Reference.Digest)
		if a.Linked {
			return nil
		}
		key.manifests = !stored
	}
	if !m.limiter(key).Allow() {
		return asksTooMuch(q.Node)
	}
	return nil
}

// limitVisibility applies the manifest limit of q.Node, an ordinary member, to a question whose access check may download a manifest.
// It fails with oci.ErrUnavailable when the limit is used up. The caller calls count after the answer; count charges the limit if the
// manifest has arrived. Other questions, and manifests on this node's disk, always pass.
func (m *Mirror) limitVisibility(q tracker.Question) (count func(), err error) {
	d := targetOf(q).Manifest.Digest
	stored := func() bool {
		_, ok := m.storedManifest(q.Repository, d)
		return ok
	}
	if q.Kind == tracker.GetManifest || q.Kind == tracker.CheckAccess || d.IsZero() || stored() {
		return func() {}, nil
	}
	limit := m.limiter(memberRate{node: q.Node, manifests: true})
	if limit.Tokens() < 1 {
		return nil, asksTooMuch(q.Node)
	}
	return func() {
		if stored() {
			limit.Reserve()
		}
	}, nil
}

// asksTooMuch returns the oci.ErrUnavailable for a member that is above a rate limit.
func asksTooMuch(node string) error {
	return fmt.Errorf("node %.64q asks too much about upstreams: %w", node, oci.ErrUnavailable)
}

// sharesOfRequests is the number of shares into which the concurrent requests to an upstream are divided.
const sharesOfRequests = 4

// hostedShare is how many questions of one ordinary member about hosted content a node answers at once.
const hostedShare = 32

// A requestShare names a share of the concurrent requests to an upstream.
type requestShare struct {
	upstream string
	node     string // an ordinary member; "" for the sizes of blobs, which package transfer requests for any member
}

// enterShare blocks until this node may send one more request to the upstream of repo on behalf of node. It fails when ctx ends.
// The caller must call leave after the request. Each node has its own limit of concurrent requests, called its share. So one
// member's slow requests cannot make all others time out.
func (u *Upstreams) enterShare(ctx context.Context, repo oci.Repository, node string) (leave func(), err error) {
	size := hostedShare
	if up, ok := u.cfg.Upstreams[repo.Upstream]; ok {
		size = max(1, up.Client.MaxConcurrent/sharesOfRequests)
	}
	known, _ := u.shares.LoadOrStore(requestShare{repo.Upstream, node}, semaphore.NewWeighted(int64(size)))
	slots := known.(*semaphore.Weighted)
	if err := slots.Acquire(ctx, 1); err != nil {
		return nil, fmt.Errorf("wait for other requests to %s: %w", repo.Upstream, err)
	}
	return func() { slots.Release(1) }, nil
}
