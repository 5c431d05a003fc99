package adminserver_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// testMember is one member of a testFarm.
type testMember struct {
	id       string
	state    member.State
	delay    time.Duration // response time; use the hangs constant for a member that never responds
	err      error         // error that StatusOf returns for this member
	gathered bool          // whether GatherStatus returns this member's status
	isServer bool
	peer     string // peer address
	node     adminapi.NodeStatus
}

const hangs = time.Duration(-1)

// testFarm is an in-memory Backend whose first member is the local node. Tests embed it to add further methods.
type testFarm struct {
	adminserver.Backend // nil, so calling an unimplemented method panics

	members []testMember
	missing adminapi.MissingHosts
	ready   error
	// gatherHangs makes GatherStatus block until its context is done, which simulates an unresponsive member.
	gatherHangs bool

	queried     sync.Map // member IDs passed to StatusOf
	inFlight    atomic.Int64
	maxInFlight atomic.Int64
}

func (*testFarm) CatalogStatus() adminapi.CatalogStatus { return adminapi.CatalogStatus{} }

func newFarm(members ...testMember) *testFarm {
	for i := range members {
		m := &members[i]
		if m.state == "" {
			m.state = member.Active
		}
		m.node.ID = m.id
		m.node.State = string(m.state)
		if m.node.Upstream.Upstreams == nil {
			m.node.Upstream.Upstreams = map[string]adminapi.UpstreamStats{}
		}
		if m.node.Ring.Hash == "" {
			m.node.Ring.Hash = "00000000000000aa"
		}
	}
	return &testFarm{members: members}
}

func (*testFarm) FormerBlocks() []imageapi.Block { return nil }

func (f *testFarm) Ready() error { return f.ready }

func (f *testFarm) NodeStatus() adminapi.NodeStatus { return f.members[0].node }

func (f *testFarm) Members() []member.Member {
	var list []member.Member
	for _, m := range f.members {
		list = append(list,
			member.Member{
				ID: m.id, State: m.state, Zone: m.node.Zone, Version: m.node.Version, PeerAddr: m.peer,
				Server: m.isServer,
			})
	}
	return list
}

func (f *testFarm) MissingHosts(context.Context) adminapi.MissingHosts { return f.missing }

func (f *testFarm) ReachedBy(context.Context, string) (bool, error) { return true, nil }

func (f *testFarm) GatherStatus(ctx context.Context, _ []member.Member) map[string]adminapi.NodeStatus {
	gathered := map[string]adminapi.NodeStatus{}
	for _, m := range f.members {
		if m.gathered {
			gathered[m.id] = m.node
		}
	}

	if f.gatherHangs {
		<-ctx.Done()
	}
	return gathered
}

func (f *testFarm) StatusOf(ctx context.Context, id string) (adminapi.NodeStatus, error) {
	f.queried.Store(id, true)
	now := f.inFlight.Add(1)
	defer f.inFlight.Add(-1)
	for seen := f.maxInFlight.Load(); now > seen && !f.maxInFlight.CompareAndSwap(seen, now); {
		seen = f.maxInFlight.Load()
	}

	for _, m := range f.members {
		if m.id != id {
			continue
		}
		if m.delay == hangs {
			<-ctx.Done()
			return adminapi.NodeStatus{}, ctx.Err()
		}
		select {
		case <-time.After(m.delay):
			return m.node, m.err
		case <-ctx.Done():
			return adminapi.NodeStatus{}, fmt.Errorf("ask %s: %w", id, ctx.Err())
		}
	}

	return adminapi.NodeStatus{}, errors.New("no such member")
}

// queryFarm calls QueryFarm with a 2s timeout and returns the result and the elapsed time.
func queryFarm(t *testing.T, f *testFarm) (*adminapi.FarmStatus, time.Duration) {
	t.Helper()
	start := time.Now()
	s, err := adminserver.QueryFarm(t.Context(), f, 2*time.Second)
	if err != nil {
		t.Fatalf("QueryFarm() = %v; want no error", err)
	}
	return s, time.Since(start)
}

func memberByID(t *testing.T, s *adminapi.FarmStatus, id string) adminapi.MemberStatus {
	t.Helper()
	for _, m := range s.Members {
		if m.ID == id {
			return m
		}
	}
	t.Fatalf("member %s not found in %v", id, s.Members)
	return adminapi.MemberStatus{}
}

func discardLogger() *slog.Logger { return slog.New(slog.DiscardHandler) }

func (*testFarm) FarmSavings(*adminapi.FarmStatus) adminapi.Savings { return adminapi.Savings{} }

func (*testFarm) Pins(context.Context, bool) ([]imageapi.Pin, int) { return nil, 0 }

// sameWarnings reports whether got and want match in Kind, Member and Text, and every warning in got includes advice.
func sameWarnings(got, want []adminapi.Warning) bool {
	return slices.EqualFunc(got, want, func(g, w adminapi.Warning) bool {
		return g.Kind == w.Kind && g.Member == w.Member && g.Text == w.Text && g.Advice != ""
	})
}
