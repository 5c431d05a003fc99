package trust

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Limits for the requests that a voter answers for other nodes.
const (
	requestsAtOnce   = 16
	requestsOfMember = 4  // at once, so that no member keeps others from joining or renewing
	registriesPerSec = 10 // certificates for registries
	registriesBurst  = 100
	catalogTimeout   = 2500 * time.Millisecond // after which certificates are renewed without the catalog
	maxTokenID       = 16                      // characters
)

// An issuer answers requests for certificates: itself when this node has the CA, else by way of a voter.
type issuer struct {
	cfg      Config
	creds    *credentials
	ca       *caStore
	records  records
	tokens   *tokens
	nodeKeys *nodeKeys
	members  *memberClient
	replica  *replica
	log      *slog.Logger

	slots      *semaphore.Weighted // requestsAtOnce
	callers    sync.Map            // node id to a *semaphore.Weighted with requestsOfMember slots
	registries *rate.Limiter
}

func newIssuer(cfg Config, creds *credentials, ca *caStore, records records, tokens *tokens, keys *nodeKeys, members *memberClient, replica *replica, log *slog.Logger) *issuer {
	return &issuer{
		cfg: cfg, creds: creds, ca: ca, records: records, tokens: tokens, nodeKeys: keys, members: members, replica: replica, log: log,
		slots: semaphore.NewWeighted(requestsAtOnce), registries: rate.NewLimiter(registriesPerSec, registriesBurst),
	}
}

// checkRequest returns an error when a request is of no known kind, or when a part of it is too long.
func checkRequest(req *trustpb.Request) error {
	switch {
	case len(req.GetJoin().GetToken()) > maxTokenID, len(req.GetJoin().GetMac()) > sha256.Size, len(req.GetJoin().GetCsr()) > pki.MaxNodeRequest,
		len(req.GetRenew().GetCsr()) > pki.MaxNodeRequest, len(req.GetRenew().GetCertificate()) > maxCertificate,
		len(req.GetRegistry().GetCsr()) > pki.MaxRegistryRequest, len(req.GetState().GetCertificate()) > maxCertificate:
		return errors.New("a part of the request is too long")
	case req.GetKind() == nil:
		return errors.New("a request of no known kind")
	}
	return nil
}

// forward answers a request itself if this node is trusted and has the CA, and otherwise sends it to a voter. caller is the ID of the member
// that sent the request for itself, or "" when the sender is not proven. The reply is never nil. forward fails when the farm
// refuses the request, such as with ErrRevoked, and when no voter answers.
func (i *issuer) forward(ctx context.Context, req *trustpb.Request, caller string) (*trustpb.Reply, error) {
	if s := i.ca.get(); s != nil && i.creds.IsTrusted(i.creds.id) { // the catalog refuses ordinary members
		return i.answer(ctx, s, req, caller)
	}
	return i.members.certify(ctx, req, i.creds.state.Load().anchor())
}

// request sends a request for this node itself, to its own issuer if it has the CA and otherwise to a voter. It returns
// the certificate in DER form, and puts the farm's latest State into effect. It fails when no voter answers, and with
// the farm's refusal, such as ErrRevoked.
func (i *issuer) request(ctx context.Context, req *trustpb.Request) ([]byte, error) {
	reply, err := i.forward(ctx, req, i.creds.id)
	if err != nil {
		return nil, err
	}
	key, err := i.creds.readKey()
	if err != nil {
		return nil, err
	}
	certificate, state, err := openReply(reply, req, i.creds.state.Load().anchor(), key)
	if err != nil || state == nil {
		return certificate, err
	}
	return certificate, i.replica.applySigned(ctx, state, "")
}

// answer processes the request of a node that joins, renews, or asks for a registry certificate. s has the farm's CA. caller
// is the member that asks for itself, or "" when the request may come from another node. The reply is never nil; the error
// says why the farm refuses, or why this voter cannot decide now, for example because the catalog does not answer.
func (i *issuer) answer(ctx context.Context, s *signer, req *trustpb.Request, caller string) (*trustpb.Reply, error) {
	if caller != "" {
		own, _ := i.callers.LoadOrStore(caller, semaphore.NewWeighted(requestsOfMember))
		slots := own.(*semaphore.Weighted)
		if err := slots.Acquire(ctx, 1); err != nil {
			return &trustpb.Reply{Status: trustpb.Status_STATUS_BUSY}, err
		}
		defer slots.Release(1)
	}
	d, refusal := i.decide(ctx, s, req, caller)
	if refusal != nil && !isFinal(refusal) {
		return &trustpb.Reply{Status: statusOf(refusal)}, refusal
	}
	d.refusal = refusal
	reply, err := s.signReply(req, d, i.creds.state.Load().CAList)
	if err != nil {
		return &trustpb.Reply{Status: trustpb.Status_STATUS_BUSY}, err
	}
	return reply, refusal
}

// decide checks a request and issues the certificate with the CA in s. A join also uses the token and stores the node's key
// in the catalog. For a join or renewal, the decision includes the farm's State. caller is the member that asks for itself,
// or "" when the request may come from another node. It fails with the farm's refusal, such as ErrBadToken, and when the
// catalog does not answer, although a renewal may succeed without the catalog.
func (i *issuer) decide(ctx context.Context, s *signer, req *trustpb.Request, caller string) (decision, error) {
	if kind, ok := req.GetKind().(*trustpb.Request_Registry_); ok {
		certificate, err := i.answerRegistry(ctx, s, kind.Registry, caller)
		return decision{certificate: certificate}, err
	}
	csr := req.GetRenew().GetCsr()
	if join := req.GetJoin(); join != nil {
		if err := i.tokens.check(ctx, join); err != nil { // first, because the later steps are expensive
			return decision{}, err
		}
		csr = join.GetCsr()
	}
	r, err := pki.ParseNodeRequest(csr)
	if err != nil {
		return decision{}, fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	before := i.creds.state.Load()
	if req.GetJoin() != nil {
		err = i.answerJoin(ctx, req.GetJoin().GetToken(), r)
	} else {
		err = i.answerRenew(ctx, req.GetRenew(), r)
	}
	if err != nil {
		return decision{}, err
	}
	state, err := i.replica.signed()
	if err != nil {
		return decision{}, err
	}
	// The node may have been revoked since the check. Its new certificate would be valid again after Readmit.
	known := i.creds.state.Load()
	if _, revoked := known.Revoked[r.Node()]; revoked {
		return decision{}, ErrRevoked
	}
	if known.Readmitted[r.Node()].Epoch != before.Readmitted[r.Node()].Epoch { // the node was readmitted during the check; it will retry
		return decision{}, errBusy
	}
	validity := i.cfg.validity(known.Epoch)
	validity.Ordinary = !slices.Contains(known.Trusted, r.Node())
	certificate, err := s.IssueNode(r, i.cfg.Farm, validity)
	return decision{certificate: certificate, state: state, to: r.PublicKey()}, err
}

// answerJoin admits the node with the certificate request r to the farm, and counts one use of its token. token is the
// token's ID. answerJoin also makes the node trusted when the token grants trust or the farm has TrustedPlaces left;
// trustJoined has the exceptions. It fails with ErrBadToken, ErrTokenExpired, ErrTokenUsedUp, ErrRevoked or ErrIDTaken
// when the node may not join. It also fails when the catalog does not answer or ctx ends.
func (i *issuer) answerJoin(ctx context.Context, token string, r pki.NodeRequest) error {
	if err := i.slots.Acquire(ctx, 1); err != nil {
		return err
	}
	defer i.slots.Release(1)
	f, err := i.farmFor(ctx, r.Node())
	if err != nil {
		return err
	}
	trusted, err := i.tokens.use(ctx, token, r)
	if err != nil {
		return err
	}
	if trusted || f.GetTrustedPlaces() > 0 {
		if err := i.trustJoined(ctx, r.Node(), trusted, f.GetEpoch()); err != nil {
			return err
		}
	}
	i.log.LogAttrs(ctx, slog.LevelInfo, "node joins", slog.String("peer", r.Node()), slog.String("token", token))
	return nil
}

// farmFor returns the farm's record for a decision about a node, and puts it into effect. It fails with ErrRevoked when the
// node is revoked, and when the catalog does not answer. It fails with errBusy while the catalog is older than this node's
// State: it then comes from a backup, and has tokens and keys that records.restore deletes soon.
func (i *issuer) farmFor(ctx context.Context, node string) (*trustpb.FarmRecord, error) {
	known := i.creds.state.Load().Epoch // read first: the catalog must be at least as new
	f, err := i.records.farm(ctx)
	if err != nil {
		return nil, err
	}
	if revokes(f, node) {
		return nil, ErrRevoked
	}
	if err := i.replica.applyRecord(ctx, f); err != nil {
		return nil, err
	}
	if f.GetEpoch() < known {
		i.replica.syncSoon()
		return nil, errBusy
	}
	return f, nil
}

// trustJoined makes a node that joins trusted in the catalog and on this node. byToken says that its token grants trust;
// otherwise the node uses up one of TrustedPlaces. It grants nothing, without an error, when the node needs a place and none
// is left, when MaxTrusted is reached, or when an operator has withdrawn the node's trust.
//
// began is the farm's epoch before the check of the node's key. trustJoined fails with errBusy when the ID was freed after that
// epoch. It fails with ErrRevoked when the node has just been revoked, and when the catalog does not answer.
func (i *issuer) trustJoined(ctx context.Context, node string, byToken bool, began uint64) error {
	f, err := i.records.changeFarm(ctx, func(f *trustpb.FarmRecord, _ bool) (edit, error) {
		switch {
		case revokes(f, node):
			return keep, ErrRevoked
		case revokedSince(f, node, began): // another host may have the ID by now
			return keep, errBusy
		case !trustJoined(f, node, byToken):
			return keep, nil
		}
		return put, nil
	})
	if err != nil {
		return err
	}
	return i.replica.applyRecord(ctx, f)
}

// answerRenew decides whether a node gets a new certificate for the same key. r is its certificate request. It records the
// renewal in the catalog, but issues nothing. It fails with errBusy after too many requests that checkSameNode refuses, and with
// ErrRevoked, ErrTooOld, ErrIDTaken or ErrBadRequest when the node may not renew.
//
// When the catalog does not answer within catalogTimeout, this node decides by its own State and its copy of the node keys:
// after a farm was switched off for long, there is no quorum before nodes have certificates again. If the catalog has not
// confirmed that State since the start, other nodes get errStarting.
func (i *issuer) answerRenew(ctx context.Context, req *trustpb.Request_Renew, r pki.NodeRequest) error {
	if err := i.slots.Acquire(ctx, 1); err != nil {
		return err
	}
	defer i.slots.Release(1)
	shown, err := x509.ParseCertificate(req.GetCertificate())
	if err != nil {
		return fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	if i.checkSameNode(shown, r) != nil && !i.tokens.wrong.Allow() { // strangers and revoked nodes must not flood the catalog
		return errBusy
	}
	asking, cancel := context.WithTimeout(ctx, catalogTimeout)
	defer cancel()
	catalogErr := i.confirmByCatalog(asking, r, shown)
	if isFinal(catalogErr) {
		return catalogErr
	}
	if catalogErr != nil {
		if !i.replica.synced.Load() && r.Node() != i.creds.id { // voters that were off for long renew themselves to get a quorum
			return errStarting
		}
		if err := i.confirmWithoutCatalog(r, shown); err != nil {
			return err
		}
	}
	i.log.LogAttrs(ctx, slog.LevelInfo, "certificate renewed", slog.String("peer", r.Node()), slog.Bool("without_catalog", catalogErr != nil))
	return nil
}

// confirmByCatalog checks in the catalog whether a node may renew the certificate shown, and stores there until when the
// new one is valid. It fails with ErrRevoked, ErrTooOld, ErrIDTaken or ErrBadRequest when the node may not, and with
// another error when the catalog does not answer.
func (i *issuer) confirmByCatalog(ctx context.Context, r pki.NodeRequest, shown *x509.Certificate) error {
	if _, err := i.farmFor(ctx, r.Node()); err != nil {
		return err
	}
	state := i.creds.state.Load()
	// While a CA is being replaced, and afterwards, its certificates prove nothing: somebody may have stolen its key. The
	// catalog then has to know the node's key already.
	proven := state.issues(shown)
	if proven {
		if err := i.checkSameNode(shown, r); err != nil { // before the catalog binds the id to the key
			return err
		}
	}
	return i.nodeKeys.confirm(ctx, r.Node(), r.KeyHash(), state, proven)
}

// confirmWithoutCatalog checks whether a node may renew the certificate shown, while the catalog does not answer. It
// uses this node's own State and its copy of the node keys. It fails with ErrRevoked, ErrTooOld, ErrIDTaken or ErrBadRequest
// when the node may not, and with errBusy when only the catalog can decide.
func (i *issuer) confirmWithoutCatalog(r pki.NodeRequest, shown *x509.Certificate) error {
	state := i.creds.state.Load()
	_, revoked := state.Revoked[r.Node()]
	_, readmitted := state.Readmitted[r.Node()]
	proven := state.issues(shown)
	switch {
	case proven:
		if err := i.checkSameNode(shown, r); err != nil {
			return err
		}
	case revoked:
		return ErrRevoked
	case readmitted: // the copy may still have its old key
		return errBusy
	}
	return i.nodeKeys.confirmFromCopy(r.Node(), r.KeyHash(), proven)
}

// checkSameNode checks that a certificate is for the node ID and key in the certificate request r. It fails with
// ErrBadRequest when it is not or when no CA of the farm has issued it, with ErrRevoked, and with ErrTooOld when it
// expired more than Config.RenewGrace ago.
func (i *issuer) checkSameNode(shown *x509.Certificate, r pki.NodeRequest) error {
	v := i.creds.verifier(i.creds.state.Load(), x509.ExtKeyUsageClientAuth, i.cfg.RenewGrace)
	id, err := v.node([]*x509.Certificate{shown}, time.Now())
	if refused, ok := errors.AsType[*handshake.RefusedError](err); ok {
		switch refused.Reason {
		case handshake.Revoked:
			return ErrRevoked
		case handshake.Expired:
			return ErrTooOld
		}
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	if id != r.Node() || pki.KeyHash(shown) != r.KeyHash() {
		return ErrBadRequest
	}
	return nil
}

// answerRegistry issues a TLS certificate for the registry of a trusted node. It cannot check whether the host names
// belong to the node, so it logs them. caller is the member that calls directly, or "". It fails with ErrBadRequest when
// the request is invalid or caller is "", with ErrRevoked, with ErrNoRegistry when the caller is not trusted, with errBusy
// above the rate limit, and when the catalog does not answer: this node might not know all revocations.
func (i *issuer) answerRegistry(ctx context.Context, s *signer, req *trustpb.Request_Registry, caller string) ([]byte, error) {
	if caller == "" {
		return nil, fmt.Errorf("%w: members ask for a registry's certificate themselves", ErrBadRequest)
	}
	if err := i.slots.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer i.slots.Release(1)
	r, err := pki.ParseRegistryRequest(req.GetCsr())
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	if !i.registries.Allow() {
		return nil, errBusy
	}
	asking, cancel := context.WithTimeout(ctx, catalogTimeout)
	defer cancel()
	if err := i.replica.refresh(asking, 0); err != nil {
		return nil, err
	}
	if i.creds.IsRevoked(caller) {
		return nil, ErrRevoked
	}
	if !i.creds.IsTrusted(caller) { // it could answer clients in the name of any host
		return nil, ErrNoRegistry
	}
	i.log.LogAttrs(ctx, slog.LevelInfo, "certificate issued for a registry", slog.String("peer", caller), slog.Any("names", r.Names.List()))
	return s.IssueRegistry(r, i.cfg.Farm, caller, i.cfg.validity(i.creds.state.Load().Epoch))
}

// logUndecided logs the error of a request that nobody has decided.
func (i *issuer) logUndecided(ctx context.Context, err error) {
	if !isFinal(err) && !errors.Is(err, errBusy) {
		i.log.LogAttrs(ctx, slog.LevelDebug, "trust request not answered", slog.Any("error", err))
	}
}
