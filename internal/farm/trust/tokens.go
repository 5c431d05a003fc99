package trust

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Limits of tokens.
const (
	defaultTokenTTL = time.Hour
	maxTokenTTL     = 30 * 24 * time.Hour
	maxTokenUses    = 100_000
	maxTokens       = 1000
)

// Limits against guessing. Wrong tokens beyond them get errBusy.
const (
	wrongTokensPerSecond = 10
	wrongTokensBurst     = 20
	listTokensEvery      = 250 * time.Millisecond
)

var (
	// ErrNoToken is returned when no token has the given id.
	ErrNoToken = errors.New("there is no such token")

	errNoTokens = errors.New("this farm's certificates come from files: it has no tokens")
)

// TokenInfo is what the farm knows of a token. The secret is not part of it.
type TokenInfo struct {
	ID               string
	Created, Expires time.Time
	Uses             int    // how many nodes may join with it
	Used             int    // how many nodes have joined with it
	Trusted          bool   // these nodes become trusted
	Creator          string // id of the node that created it
}

// tokenInfo converts the catalog's record of a token. id is the token's id.
func tokenInfo(id string, r *trustpb.TokenRecord) TokenInfo {
	return TokenInfo{
		ID: id, Created: time.Unix(0, r.GetCreated()), Expires: time.Unix(0, r.GetExpires()),
		Uses: int(r.GetUses()), Used: int(r.GetUsed()), Trusted: r.GetTrusted(), Creator: r.GetCreator(),
	}
}

// tokens creates, lists, deletes and checks join tokens. The catalog keeps them.
type tokens struct {
	cfg     Config
	records records
	replica *replica
	wrong   *rate.Limiter       // limits replies to wrong tokens and to invalid renewals
	lookups *rate.Limiter       // limits searches for tokens that are not in proofs; other wrong requests must not use it up
	using   *semaphore.Weighted // one slot, so that concurrent joins at this node do not conflict on a record

	// The proofs of all tokens by id, so that a flood of wrong tokens costs the catalog one read in listTokensEvery.
	listing *semaphore.Weighted // 1
	mu      sync.Mutex
	listed  time.Time // when the last read began
	proofs  map[string][]byte
}

func newTokens(cfg Config, records records, replica *replica) *tokens {
	return &tokens{
		cfg: cfg, records: records, replica: replica, wrong: rate.NewLimiter(wrongTokensPerSecond, wrongTokensBurst),
		lookups: rate.NewLimiter(wrongTokensPerSecond, wrongTokensBurst),
		using:   semaphore.NewWeighted(1), listing: semaphore.NewWeighted(1),
	}
}

// CreateToken creates a token with which uses nodes can join within ttl. Zero means one use and one hour; the limits
// are 100,000 uses and 30 days. If trusted is true, these nodes become trusted. Only the returned Token contains the
// secret: it cannot be read again later. In a farm that was founded a moment ago, CreateToken waits up to 5 s for the
// catalog.
//
// It fails when ttl or uses is out of range, when there are already 1000 tokens, when this node is not trusted, while the
// CA is being replaced, in mode FromFiles, and when the catalog does not answer.
func (t *tokens) CreateToken(ctx context.Context, ttl time.Duration, uses int, trusted bool) (Token, TokenInfo, error) {
	setDefault(&ttl, defaultTokenTTL)
	setDefault(&uses, 1)
	if ttl < time.Second || ttl > maxTokenTTL || uses < 1 || uses > maxTokenUses {
		return Token{}, TokenInfo{}, fmt.Errorf("create a token for %v and %d uses: want 1s to %v and 1 to %d", ttl, uses, maxTokenTTL, maxTokenUses)
	}
	var token Token
	var info TokenInfo
	err := t.replica.whenFounded(ctx, func() (err error) {
		token, info, err = t.create(ctx, ttl, uses, trusted)
		return err
	})
	if err != nil {
		return Token{}, TokenInfo{}, fmt.Errorf("create a token: %w", err)
	}
	return token, info, nil
}

// create stores a new token in the catalog, with which uses nodes can join within ttl. It fails with errNotFounded when
// the catalog does not have the farm's State yet. It also fails when there are already maxTokens tokens, when this node is
// not trusted, while the CA is being replaced, in mode FromFiles, and when the catalog does not answer.
func (t *tokens) create(ctx context.Context, ttl time.Duration, uses int, trusted bool) (Token, TokenInfo, error) {
	existing, err := t.valid(ctx)
	if err != nil {
		return Token{}, TokenInfo{}, err
	}
	if len(existing) >= maxTokens {
		return Token{}, TokenInfo{}, fmt.Errorf("there are %d tokens: revoke some", len(existing))
	}
	f, err := t.replica.currentRecord(ctx)
	if err != nil {
		return Token{}, TokenInfo{}, err
	}
	if f.GetNextCas() != nil { // the new node would accept the old CA, too
		return Token{}, TokenInfo{}, errors.New("the farm's CA is being replaced: try again in some minutes")
	}
	now, err := t.records.catalog.Now(ctx)
	if err != nil {
		return Token{}, TokenInfo{}, err
	}
	token := newToken(anchor{pki.FingerprintOf(f.GetCas().GetRoot()), f.GetCas().GetNumber()})
	proof := token.proof()
	record, err := change(ctx, t.records.catalog, tokenKeys+token.ID(), checkTokenRecord, func(r *trustpb.TokenRecord, exists bool) (edit, error) {
		if exists {
			return keep, nil // stored by an earlier try whose answer was lost
		}
		r.Proof, r.Uses, r.Trusted, r.Creator = proof[:], uint32(uses), trusted, t.replica.creds.id
		r.Created, r.Expires = now.UnixNano(), now.Add(ttl).UnixNano()
		return put, nil
	})
	if err != nil {
		return Token{}, TokenInfo{}, err
	}
	return token, tokenInfo(token.ID(), record), nil
}

// Tokens returns all tokens that have not expired, the oldest first. It deletes expired tokens from the catalog. It fails
// with ErrNotTrusted when this node is not trusted, in mode FromFiles, and when the catalog does not answer.
func (t *tokens) Tokens(ctx context.Context) ([]TokenInfo, error) {
	records, err := t.valid(ctx)
	if err != nil {
		return nil, fmt.Errorf("list tokens: %w", err)
	}
	list := make([]TokenInfo, 0, len(records))
	for id, r := range records {
		list = append(list, tokenInfo(id, r))
	}
	slices.SortFunc(list, func(x, y TokenInfo) int {
		return cmp.Or(x.Created.Compare(y.Created), strings.Compare(x.ID, y.ID))
	})
	return list, nil
}

// DeleteToken deletes a token by its ID, so that no node can join with it any more. Nodes that have joined with it stay
// members. It fails with ErrNoToken when there is no such token, in mode FromFiles, and when the catalog does not answer.
func (t *tokens) DeleteToken(ctx context.Context, id string) error {
	if t.cfg.Mode == FromFiles {
		return fmt.Errorf("delete a token: %w", errNoTokens)
	}
	if !isTokenID(id) {
		return fmt.Errorf("delete token %.40q: %w", id, ErrNoToken)
	}
	_, err := change(ctx, t.records.catalog, tokenKeys+id, anyRecord, func(_ *trustpb.TokenRecord, exists bool) (edit, error) {
		if !exists {
			return keep, ErrNoToken
		}
		return remove, nil
	})
	if err != nil {
		return fmt.Errorf("delete token %s: %w", id, err)
	}
	return nil
}

// valid returns the records of all tokens that have not expired, by token ID, and deletes expired ones from the
// catalog. It fails with ErrNotTrusted when this node is not trusted, in mode FromFiles, and when the catalog does not answer.
func (t *tokens) valid(ctx context.Context) (map[string]*trustpb.TokenRecord, error) {
	if t.cfg.Mode == FromFiles {
		return nil, errNoTokens
	}
	if !t.replica.creds.IsTrusted(t.replica.creds.id) {
		return nil, ErrNotTrusted
	}
	now, err := t.records.catalog.Now(ctx)
	if err != nil {
		return nil, err
	}
	entries, err := t.records.catalog.List(ctx, tokenKeys)
	if err != nil {
		return nil, fmt.Errorf("read tokens: %w", err)
	}
	valid := make(map[string]*trustpb.TokenRecord, len(entries))
	for _, e := range entries {
		r, err := parseRecord(e.Value, checkTokenRecord)
		if err != nil {
			continue // a later release may have written this record
		}
		if now.UnixNano() < r.GetExpires() {
			valid[strings.TrimPrefix(e.Key, tokenKeys)] = r
			continue
		}
		if _, err := t.records.catalog.Swap(ctx, e.Key, nil, e.Index); err != nil && !errors.Is(err, ErrChanged) {
			return nil, fmt.Errorf("delete an expired token: %w", err)
		}
	}
	return valid, nil
}

// check checks that a joining node has a token of the farm: the request's MAC needs the token's secret. It does not check
// whether the token has expired or is used up: use does. It fails with ErrBadToken when the farm does not have the token or
// the MAC is wrong, with errBusy after too many wrong tokens, and when the catalog does not answer.
func (t *tokens) check(ctx context.Context, req *trustpb.Request_Join) error {
	if !isTokenID(req.GetToken()) {
		return t.refuse()
	}
	proof, _ := t.cached(req.GetToken())
	if proof == nil {
		if !t.lookups.Allow() {
			return errBusy
		}
		var err error
		if proof, err = t.findProof(ctx, req.GetToken()); err != nil {
			return err
		}
		if proof == nil {
			return ErrBadToken
		}
	}
	if !hmac.Equal(tokenMAC(proof, req.GetCsr()), req.GetMac()) {
		return t.refuse()
	}
	return nil
}

// refuse returns the error for a wrong token: ErrBadToken, or errBusy above the rate limit.
func (t *tokens) refuse() error {
	if !t.wrong.Allow() {
		return errBusy
	}
	return ErrBadToken
}

// findProof returns the hash of a token's secret from the cache or else the catalog, or nil when the farm has no such token.
// Concurrent calls share one read of the catalog, which happens at most once in listTokensEvery, so findProof may block that
// long. It fails when the catalog does not answer or ctx ends.
func (t *tokens) findProof(ctx context.Context, id string) ([]byte, error) {
	called := time.Now()
	if err := t.listing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer t.listing.Release(1)
	proof, listed := t.cached(id)
	if proof != nil || listed.After(called) {
		return proof, nil
	}
	if err := sleep.For(ctx, listTokensEvery-time.Since(listed)); err != nil {
		return nil, err
	}
	listed = time.Now()
	entries, err := t.records.catalog.List(ctx, tokenKeys)
	if err != nil {
		return nil, fmt.Errorf("read tokens: %w", err)
	}
	proofs := make(map[string][]byte, len(entries))
	for _, e := range entries {
		if r, err := parseRecord(e.Value, checkTokenRecord); err == nil {
			proofs[strings.TrimPrefix(e.Key, tokenKeys)] = r.GetProof()
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.listed, t.proofs = listed, proofs
	return proofs[id], nil
}

// cached returns the proof of a token from the last read of the catalog, and the time of that read.
func (t *tokens) cached(id string) (proof []byte, listed time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.proofs[id], t.listed
}

// use counts one use of a token by a node, and stores in the catalog that the node's ID belongs to its key. A node that
// repeats its request because an answer was lost uses the token only once. trusted says whether the token makes nodes
// trusted. use fails with ErrBadToken, ErrTokenExpired or ErrTokenUsedUp when the token cannot be used, with ErrIDTaken
// when the ID belongs to another key, and when the catalog does not answer.
//
// Two records change: first the token's, which also says which node used it last, then the node's. If this voter stops
// in between, the next use of the token creates the missing record.
func (t *tokens) use(ctx context.Context, token string, r pki.NodeRequest) (trusted bool, err error) {
	if err := t.using.Acquire(ctx, 1); err != nil {
		return false, err
	}
	defer t.using.Release(1)
	now, err := t.records.catalog.Now(ctx) // not the clock of this host, which may be wrong
	if err != nil {
		return false, err
	}
	key := r.KeyHash()
	for {
		node, index, err := load(ctx, t.records.catalog, nodeKeysKey+r.Node(), checkNodeRecord)
		if err != nil {
			return false, err
		}
		if index != 0 && !bytes.Equal(node.GetKeySha256(), key[:]) {
			return false, ErrIDTaken
		}
		if index == 0 && t.replica.creds.IsTrusted(r.Node()) {
			return false, ErrIDTaken // the node was off for months. Whoever takes its ID must not get its trust
		}
		counted := slices.Contains(node.GetTokens(), token)
		record, err := t.count(ctx, token, r, counted, now)
		if err != nil || counted {
			return record.GetTrusted(), err
		}
		err = t.records.putNode(ctx, r.Node(), t.nodeRecord(node, key[:], token, record, now), index)
		if !errors.Is(err, ErrChanged) {
			return record.GetTrusted(), err
		}
	}
}

// nodeRecord returns the record of a node that joins now with a token. old is the node's record so far, or nil. keyHash is
// the hash of the node's key, and record the token's record. The tokens of earlier joins stay in the record, because the
// node still knows them.
func (t *tokens) nodeRecord(old *trustpb.NodeRecord, keyHash []byte, token string, record *trustpb.TokenRecord, now time.Time) *trustpb.NodeRecord {
	r := &trustpb.NodeRecord{
		KeySha256: keyHash, Expires: now.Add(t.cfg.Lifetime).UnixNano(), CaNumber: t.replica.creds.state.Load().Number,
		Joined: cmp.Or(old.GetJoined(), now.UnixNano()), // anybody with a token can send the certificate request of a member
		Tokens: append(old.GetTokens(), token), Inviters: append(old.GetInviters(), record.GetCreator()),
	}
	r.ProtoReflect().SetUnknown(old.ProtoReflect().GetUnknown()) // the fields of a later release
	return r
}

// count adds one use by the node in r to the token's record in the catalog, and returns the record. It adds none when
// counted is true, or when the same node and key were the last to use the token, because the node then repeats its request.
// Before it adds a use, it stores the key record of the token's previous user, if that is missing. now is the catalog's
// time. It fails with ErrBadToken, ErrTokenExpired or ErrTokenUsedUp when the token cannot be used, and when the catalog
// does not answer.
func (t *tokens) count(ctx context.Context, token string, r pki.NodeRequest, counted bool, now time.Time) (*trustpb.TokenRecord, error) {
	key := r.KeyHash()
	return change(ctx, t.records.catalog, tokenKeys+token, checkTokenRecord, func(rec *trustpb.TokenRecord, exists bool) (edit, error) {
		switch {
		case !exists:
			return keep, ErrBadToken
		case now.UnixNano() >= rec.GetExpires():
			return keep, ErrTokenExpired
		case counted || rec.GetLastNode() == r.Node() && bytes.Equal(rec.GetLastKey(), key[:]):
			return keep, nil
		case rec.GetUsed() >= rec.GetUses():
			return keep, ErrTokenUsedUp
		case slices.Contains(rec.GetFormerNodes(), r.Node()): // a join server may repeat the request of a removed node
			return keep, ErrTokenUsedUp
		}
		if err := t.storeLastNode(ctx, token, rec, now); err != nil {
			return keep, err
		}
		rec.Used++
		rec.LastNode, rec.LastKey = r.Node(), key[:]
		return put, nil
	})
}

// storeLastNode stores the key record of the node that has used a token last, if that record is missing. rec is the token's
// record, and now is the catalog's time. It fails when the catalog does not answer.
func (t *tokens) storeLastNode(ctx context.Context, token string, rec *trustpb.TokenRecord, now time.Time) error {
	if rec.GetLastNode() == "" {
		return nil
	}
	err := t.records.putNode(ctx, rec.GetLastNode(), t.nodeRecord(nil, rec.GetLastKey(), token, rec, now), 0)
	if errors.Is(err, ErrChanged) {
		return nil
	}
	return err
}

// deleteAfterJoins deletes a token if it exists. It first calls storeLastNode, because a join may be in progress. The catalog then
// has the records of all nodes that have used the token. It fails when the catalog does not answer.
func (t *tokens) deleteAfterJoins(ctx context.Context, token string) error {
	now, err := t.records.catalog.Now(ctx)
	if err != nil {
		return err
	}
	_, err = change(ctx, t.records.catalog, tokenKeys+token, checkTokenRecord, func(rec *trustpb.TokenRecord, exists bool) (edit, error) {
		if !exists {
			return keep, nil
		}
		return remove, t.storeLastNode(ctx, token, rec, now)
	})
	return err
}

// forgetNode stops a node from joining again with the tokens that it has used: those in joinedWith, and those whose LastNode it is.
// It adds the node to FormerNodes in their records, and clears LastNode if that is the node. A later revocation finds the tokens by
// FormerNodes. forgetNode fails in mode FromFiles, when this node is not trusted, and when the catalog does not answer.
func (t *tokens) forgetNode(ctx context.Context, node string, joinedWith []string) error {
	records, err := t.valid(ctx)
	if err != nil {
		return err
	}
	for id, r := range records {
		if r.GetLastNode() != node && !slices.Contains(joinedWith, id) {
			continue
		}
		_, err := change(ctx, t.records.catalog, tokenKeys+id, checkTokenRecord, func(r *trustpb.TokenRecord, exists bool) (edit, error) {
			if !exists {
				return keep, nil
			}
			if r.GetLastNode() == node {
				r.LastNode, r.LastKey = "", nil
			}
			if !slices.Contains(r.GetFormerNodes(), node) {
				r.FormerNodes = append(r.FormerNodes, node)
			}
			return put, nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// deleteOf deletes the tokens that a node has created and those that it has joined with, whose text it knows. joinedWith has
// the ids of the latter. It returns the deleted tokens, also after an error. It fails in mode FromFiles, when this node is
// not trusted, and when the catalog does not answer.
func (t *tokens) deleteOf(ctx context.Context, node string, joinedWith []string) ([]TokenInfo, error) {
	records, err := t.valid(ctx)
	if err != nil {
		return nil, err
	}
	var deleted []TokenInfo
	for id, r := range records {
		if r.GetCreator() != node && r.GetLastNode() != node && !slices.Contains(r.GetFormerNodes(), node) && !slices.Contains(joinedWith, id) {
			continue
		}
		if err := t.deleteAfterJoins(ctx, id); err != nil {
			return deleted, fmt.Errorf("delete token %s: %w", id, err)
		}
		deleted = append(deleted, tokenInfo(id, r))
	}
	return deleted, nil
}

// deleteAll deletes all join tokens. It fails in mode FromFiles, when this node is not trusted, and when the catalog does
// not answer.
func (t *tokens) deleteAll(ctx context.Context) error {
	records, err := t.valid(ctx)
	if err != nil {
		return err
	}
	for id := range records {
		if err := t.DeleteToken(ctx, id); err != nil && !errors.Is(err, ErrNoToken) {
			return err
		}
	}
	return nil
}
