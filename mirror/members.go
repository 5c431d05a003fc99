package mirror

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/access"
	"github.com/pullonce/pullonce/oci"
	"github.com/pullonce/pullonce/tracker"
)

// allowMember returns nil when this node may answer the question of q.Node, an ordinary member, with what its own credentials
// can read: the repository is public or shared with the farm, or the upstream accepts the token in q. Otherwise whoever
// controls that member could read every private repository of the farm. It returns nil for all questions of trusted nodes,
// whose q.Node is "". For GetVisibility and CheckAccess it checks only the rate limit.
//
// It fails with oci.ErrUnauthorized when a token is needed, with oci.ErrUnavailable when the member asks too much, and otherwise
// with the upstream's error.
func (m *Mirror) allowMember(ctx context.Context, q tracker.Question) error {
	if err := m.limitMember(q); err != nil {
		return err
	}
	if q.Node == "" || q.Kind == tracker.GetVisibility || q.Kind == tracker.CheckAccess { // the last two use no credential of this node
		return nil
	}
	r := access.Request{Repository: q.Repository, Target: targetOf(q)}
	a, err := m.answerVisibility(ctx, questionAbout(tracker.GetVisibility, r.Repository, r.Target))
	if err != nil && !isMissing(err) {
		return err
	}
	v := visibilityIn(a)
	if err == nil && m.upstreams.isOpen(r.Repository, v) {
		return nil
	}
	if q.Token == "" {
		return oci.ErrUnauthorized
	}
	r.Caller.Authorization = access.Credential("Bearer " + q.Token)
	permission, err := m.permissionOf(ctx, r, v)
	if err != nil {
		return err
	}
	return permission.Err()
}

const (
	// An ordinary member may make this node get so many manifests at once, and then one more each memberManifestEvery. Upstreams count
	// these requests: Docker Hub allows 100 in 6 h for an address without a login.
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

// limitMember counts q against the rate limit of q.Node, an ordinary member, and fails with oci.ErrUnavailable above it.
// Otherwise one member could use up the pull limit of all nodes. The member then asks another trusted node, or the upstream
// itself. Manifests on this node's disk do not count. Trusted nodes have no limit.
func (m *Mirror) limitMember(q tracker.Question) error {
	if q.Node == "" {
		return nil
	}
	key, limit := memberRate{node: q.Node}, rate.NewLimiter(memberQuestionRate, memberQuestions)
	if q.Kind == tracker.GetManifest {
		if _, stored := m.storedManifest(q.Repository, q.Reference.Digest); stored {
			return nil
		}
		key.manifests, limit = true, rate.NewLimiter(rate.Every(memberManifestEvery), memberManifests)
	}
	if known, _ := m.memberRates.LoadOrStore(key, limit); !known.(*rate.Limiter).Allow() {
		return fmt.Errorf("node %.64q asks too much about upstreams: %w", q.Node, oci.ErrUnavailable)
	}
	return nil
}
