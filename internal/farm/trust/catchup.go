package trust

import (
	"bytes"
	"context"
	"crypto/x509"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// catchUpAtOnce is how many join servers CatchUp asks at the same time.
const catchUpAtOnce = 128

// catchUpTimeout is the default of Config.CatchUpTimeout. Pulls wait for the start, so it must be short.
const catchUpTimeout = 500 * time.Millisecond

// skippedEpochs is how many epochs a new catalog skips. A stolen member may hold back a later State of the old catalog. A node that
// accepted this State would ignore all revocations of the new catalog with lower epochs.
const skippedEpochs = 100_000

// skipEvery is the shortest time between two calls of skipEpochs by records.restore for an existing record. Without this limit,
// two catalogs of one farm would overtake each other until no epoch is left.
const skipEvery = 24 * time.Hour

// skipEpochs raises the epoch of the farm's record f by skippedEpochs, and makes all members renew. The caller stores f.
func skipEpochs(f *trustpb.FarmRecord) {
	f.Epoch += skippedEpochs
	f.Replaced = f.GetEpoch()
}

// A stateAnswer is what a join server has said about its own State.
type stateAnswer struct {
	chain []*x509.Certificate // of the server, which has proven that it has the key; not verified
	epoch uint64
}

// CatchUp asks all known nodes for their State, puts the newest one into effect, and sends it to all members. Call it before
// this node replaces the catalog. It needs neither a catalog nor the present gossip key.
//
// It returns the sorted IDs of the other trusted nodes that may still have a newer State: they have not answered, or could not
// prove their higher epoch. In mode FromFiles it does nothing.
func (r *replica) CatchUp(ctx context.Context) (silent []string) {
	if r.creds.Mode() == FromFiles || r.deps.JoinAddresses == nil {
		return nil
	}
	answers := r.fetchFromAll(ctx)
	if _, err := r.signed(); err == nil {
		r.sendToMembers(ctx) // another voter may be the first to write its State to the new catalog
	}
	return r.silentTrusted(answers)
}

// CatchUpAtStart asks all known nodes for their State, and puts the newest one into effect. Call it before this node uses its
// peer port: the State on disk may trust a node that has lost its trust since. That node can delay the start, but cannot
// hide the answers of others.
//
// CatchUpAtStart blocks until all nodes have answered or failed, for Config.CatchUpTimeout at most. It calls background once, with a
// function that waits for the answers until ctx ends, so late ones also take effect.
func (r *replica) CatchUpAtStart(ctx context.Context, background func(func() error)) {
	waiting, done := context.WithTimeout(ctx, r.creds.cfg.CatchUpTimeout)
	defer done()
	background(func() error {
		defer done()
		r.fetchFromAll(ctx)
		return nil
	})
	<-waiting.Done()
}

// missesTrusted reports whether half of the trusted nodes or more are not up, as far as this node knows.
func (r *replica) missesTrusted() bool {
	trusted, up := r.creds.State().Trusted, 0
	for _, m := range r.deps.Membership.Members() {
		if slices.Contains(trusted, m.ID) {
			up++
		}
	}
	return 2*up <= len(trusted)
}

// fetchFromAll asks all known join servers for their State in parallel, and puts each newer one into effect when it arrives. It
// returns one answer for each server, which is zero after a failure. It logs errors. In mode FromFiles it does nothing.
func (r *replica) fetchFromAll(ctx context.Context) []stateAnswer {
	if r.creds.Mode() == FromFiles || r.deps.JoinAddresses == nil {
		return nil
	}
	addresses := r.deps.JoinAddresses()
	answers := make([]stateAnswer, len(addresses))
	var g errgroup.Group
	g.SetLimit(catchUpAtOnce)
	for i, address := range addresses {
		g.Go(func() error {
			answer, signed, err := r.join.state(ctx, address)
			if err == nil && signed != nil {
				err = r.applySigned(ctx, signed, "")
			}
			if err != nil {
				r.log.LogAttrs(ctx, slog.LevelDebug, "trust state not fetched", slog.String("host", address), slog.Any("error", err))
			}
			answers[i] = answer
			return nil
		})
	}
	_ = g.Wait()
	return answers
}

// silentTrusted returns the sorted IDs of the other trusted nodes that have not answered, or have reported a higher epoch than
// this node has. An answer counts only for the node in its certificate, and only if this node's State accepts that certificate.
func (r *replica) silentTrusted(answers []stateAnswer) []string {
	state := r.creds.state.Load()
	v := r.creds.verifier(state, x509.ExtKeyUsageServerAuth, r.creds.cfg.RenewGrace)
	answered := map[string]bool{r.creds.id: true}
	for _, a := range answers {
		if len(a.chain) == 0 || a.epoch > state.Epoch {
			continue
		}
		if id, err := v.node(a.chain[:1], time.Now()); err == nil {
			answered[id] = true
		}
	}
	return slices.DeleteFunc(slices.Sorted(slices.Values(state.Trusted)), func(id string) bool { return answered[id] })
}

// answerState returns this node's epoch and its signed State, encrypted for the key of a certificate in DER form. The reply lacks
// the State when this node has no signed one. answerState fails with ErrBadRequest unless the certificate is valid now and belongs
// to a member. The reply is never nil.
func (r *replica) answerState(certificate []byte) (*trustpb.Reply, error) {
	signed, _ := r.signed() // first: the State that checks the certificate must be at least as new
	state := r.creds.state.Load()
	shown, err := x509.ParseCertificate(certificate)
	if err == nil {
		_, err = r.creds.verifier(state, x509.ExtKeyUsageClientAuth, 0).node([]*x509.Certificate{shown}, time.Now())
	}
	if err != nil {
		return &trustpb.Reply{Status: trustpb.Status_STATUS_BAD_REQUEST}, fmt.Errorf("%w: %w", ErrBadRequest, err)
	}
	reply := &trustpb.Reply{Epoch: state.Epoch}
	if signed == nil {
		return reply, nil
	}
	plain, err := proto.Marshal(signed)
	if err == nil {
		reply.State, err = pki.SealFor(shown.PublicKey, statePurpose, plain)
	}
	return reply, err
}

// NoteNewCatalog informs this node that it has replaced the catalog, which may lack the keys of some members. Run then makes all
// members renew their certificates, also after a restart. Without this call, a node recognizes only a catalog with an older State as
// new. When the note cannot be written to disk, NoteNewCatalog logs a warning.
func (r *replica) NoteNewCatalog() {
	r.writeCatalogNote()
	r.newCatalog.Store(true)
	r.syncSoon()
}

// ExpectNewCatalog writes the note of NoteNewCatalog before this node replaces the catalog, so that a crash cannot lose it. The note
// has no effect before a restart. The caller must call done after the attempt. done calls NoteNewCatalog if replaced is true, and
// otherwise deletes the note, unless there was one before. Errors of the disk are only logged.
func (r *replica) ExpectNewCatalog() (done func(replaced bool)) {
	pending := r.creds.dir.find(newCatalogFile) != ""
	r.writeCatalogNote()
	return func(replaced bool) {
		if replaced {
			r.NoteNewCatalog()
		} else if !pending && !r.newCatalog.Load() {
			if err := r.creds.dir.remove(newCatalogFile); err != nil {
				r.log.Warn("a restart will make all members renew their certificates", slog.Any("error", err))
			}
		}
	}
}

// writeCatalogNote creates newCatalogFile, and logs a warning when it cannot.
func (r *replica) writeCatalogNote() {
	if err := r.creds.dir.write(newCatalogFile, nil); err != nil {
		r.log.Warn("a restart may keep members from learning of the new catalog", slog.Any("error", err))
	}
}

// announceNewCatalog calls skipEpochs for the farm's record, after NoteNewCatalog. It then sends the State to all
// members. It leaves the catalog of another farm unchanged. It fails when the catalog lacks this node's State or does not answer;
// the caller must then call it again. It also fails when it cannot delete newCatalogFile.
func (r *replica) announceNewCatalog(ctx context.Context) error {
	if !r.newCatalog.Swap(false) {
		return nil
	}
	known := r.creds.state.Load() // read first: the catalog must be at least as new
	_, err := r.records.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
		switch {
		case exists && !bytes.Equal(f.GetCas().GetRoot(), known.Root):
			return keep, nil
		case !exists || f.GetEpoch() < known.Epoch:
			return keep, errNotFounded
		}
		skipEpochs(f)
		return put, nil
	})
	if err != nil {
		r.newCatalog.Store(true)
		return err
	}
	err = r.creds.dir.remove(newCatalogFile)
	r.publish(ctx)
	return err
}
