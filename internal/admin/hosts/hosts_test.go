package hosts_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/admin/hosts"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// farm is a fake member list and catalog, shared by a server with ID "s" and an agent with ID "a".
type farm struct {
	server, agent *hosts.Keeper

	mu       sync.Mutex
	members  map[string]member.Member
	settings map[string][]byte
	writes   int
	noQuorum bool
	blocked  string
}

func newFarm(t *testing.T, forgetAfter time.Duration) *farm {
	t.Helper()
	f := &farm{members: map[string]member.Member{}, settings: map[string][]byte{}}
	listener := bufconn.Listen(1 << 20)
	conn, err := grpc.NewClient("passthrough:s", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return listener.DialContext(ctx)
		}))
	if err != nil {
		t.Fatal(err)
	}

	keeper := func(self member.Member, settings hosts.Settings) *hosts.Keeper {
		f.members[self.ID] = self
		return hosts.New(hosts.Config{ForgetAfter: forgetAfter}, hosts.Deps{
			Self:      self,
			Gossip:    f,
			Settings:  settings,
			Conn:      func(string) (grpc.ClientConnInterface, error) { return conn, nil },
			Reachable: func(_ context.Context, m member.Member) bool { return m.Name != "hangs" },
		}, slog.New(slog.DiscardHandler))
	}
	f.server = keeper(member.Member{ID: "s", Name: "server", Server: true, State: member.Active}, f)
	f.agent = keeper(member.Member{ID: "a", Name: "agent", State: member.Active}, nil)

	s := grpc.NewServer()
	f.server.Register(s)
	go func() { _ = s.Serve(listener) }()
	go func() { _ = f.server.Run(t.Context()) }()
	t.Cleanup(func() { _ = conn.Close(); s.Stop() })
	return f
}

func (f *farm) locked(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

// set changes a host's state in the member list and waits for the server to react. An empty state removes the host.
func (f *farm) set(id, name string, state member.State) {
	f.locked(func() {
		f.members[id] = member.Member{ID: id, Name: name, State: state, GoneSince: time.Now()}
		if state == "" {
			delete(f.members, id)
		}
	})
	f.server.MembersChanged()
	synctest.Wait()
}

func (f *farm) state(id string) (s member.State) {
	f.locked(func() { s = f.members[id].State })
	return s
}

func (f *farm) Members() (all []member.Member) {
	f.locked(func() {
		for _, m := range f.members {
			all = append(all, m)
		}
	})
	return all
}

func (f *farm) Remove(id string) {
	f.locked(func() {
		if m := f.members[id]; m.State == member.Gone {
			m.State = member.Left
			f.members[id] = m
		}
	})
}

func (f *farm) IsBlocked(m member.Member) (blocked bool) {
	f.locked(func() { blocked = m.ID == f.blocked })
	return blocked
}

func (f *farm) IsLeader() (leads bool) {
	f.locked(func() { leads = !f.noQuorum })
	return leads
}

func (f *farm) Read(prefix string) (all []catalog.Setting, _ error) {
	f.locked(func() {
		for key, value := range f.settings {
			if strings.HasPrefix(key, prefix) && len(value) > 0 {
				all = append(all, catalog.Setting{Key: key, Value: value})
			}
		}
	})
	return all, nil
}

func (f *farm) Write(_ context.Context, key string, value []byte) error {
	if !f.IsLeader() {
		return catalog.ErrNoQuorum
	}
	f.locked(func() {
		f.settings[key] = value
		f.writes++
	})
	return nil
}

func (f *farm) Delete(ctx context.Context, key string, _ audit.Event) error {
	return f.Write(ctx, key, nil)
}

// wantMissing checks that both the server and the agent report exactly the given hosts as missing.
func (f *farm) wantMissing(t *testing.T, want ...string) {
	t.Helper()
	for _, k := range []*hosts.Keeper{f.server, f.agent} {
		missing, err := k.Missing(t.Context())
		var names []string
		for _, m := range missing {
			names = append(names, m.Name)
		}
		slices.Sort(names)
		if err != nil || !slices.Equal(names, want) {
			t.Errorf("missing hosts = %v (error: %v); want %v", names, err, want)
		}
	}
}

// A missing host stays listed until ForgetAfter has elapsed. The catalog is written only when a host's state changes.
func TestMissingHostExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 2*time.Hour)
		f.set("1", "web", member.Active)
		f.wantMissing(t)

		f.set("1", "web", member.Gone)
		time.Sleep(10 * time.Minute)
		f.set("1", "web", "")
		time.Sleep(109 * time.Minute)
		f.wantMissing(t, "web")

		time.Sleep(2 * time.Minute)
		f.wantMissing(t)

		f.locked(func() {
			if f.writes != 5 || len(f.settings["hosts/1"]) > 0 {
				t.Errorf("writes = %d, settings = %q; want 5 writes (3 joins, 1 departure, 1 deletion) and no hosts/1",
					f.writes, f.settings)
			}
		})
	})
}

// A host that does not restart after a power failure is reported as missing even if the catalog has no quorum.
func TestMissingHostIsListedEvenWithoutQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, time.Hour)
		f.set("1", "web", member.Active)

		f.locked(func() { f.noQuorum = true })
		f.set("1", "web", "")
		f.wantMissing(t, "web")
		if err := f.server.Remove(t.Context(), "1"); !errors.Is(err, catalog.ErrNoQuorum) {
			t.Errorf("Remove() = %v; want ErrNoQuorum", err)
		}

		f.set("1", "web", member.Active)
		f.wantMissing(t)
	})
}

// Drained, replaced and revoked hosts will not return, so they are forgotten immediately.
func TestRetiredHostsAreNotListedAsMissing(t *testing.T) {
	for name, event := range map[string]func(*farm){
		"drained":  func(f *farm) { f.set("1", "web", member.Left) },
		"replaced": func(f *farm) { f.set("1", "web", member.Gone); f.set("2", "web", member.Active) },
		"replaced before failure detection": func(f *farm) {
			f.set("2", "web", member.Active)
			time.Sleep(time.Minute)
			f.set("1", "web", member.Gone)
		},
		"revoked": func(f *farm) { f.locked(func() { f.blocked = "1" }); f.set("1", "web", "") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 72*time.Hour)
				f.set("1", "web", member.Active)
				time.Sleep(time.Hour)

				event(f)
				if f.state("1") == member.Gone {
					t.Error("retired host is still a member with state Gone; want it removed")
				}

				f.set("1", "web", "")
				f.wantMissing(t)
			})
		})
	}
}

// A failed host is reported as missing even if another host has long been running under the same name.
func TestMissingHostIsListedDespiteDuplicateName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 72*time.Hour)
		f.set("1", "localhost", member.Active)
		f.set("2", "localhost", member.Active)
		time.Sleep(time.Hour)

		f.set("1", "localhost", member.Gone)
		f.wantMissing(t, "localhost")
	})
}

func TestRemoveAcceptsOnlyStoppedHosts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 72*time.Hour)
		f.set("1", "web", member.Active)
		f.set("2", "hangs", member.Active)

		for id, want := range map[string]error{
			"1":    hosts.ErrAlive,
			"2":    hosts.ErrAlive,
			"a":    hosts.ErrAlive,
			"typo": hosts.ErrUnknown,
		} {
			if err := f.server.Remove(t.Context(), id); !errors.Is(err, want) {
				t.Errorf("Remove(%s) = %v; want %v", id, err, want)
			}
		}

		f.set("1", "web", "")
		time.AfterFunc(10*time.Second, func() {
			f.locked(func() { f.members["2"] = member.Member{ID: "2", State: member.Gone, GoneSince: time.Now()} })
		})
		if err := errors.Join(f.server.Remove(t.Context(), "1"), f.server.Remove(t.Context(), "2")); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Minute)
		f.wantMissing(t)
		if got := f.state("2"); got != member.Left {
			t.Errorf("host state after Remove = %s; want member.Left", got)
		}
	})
}

func TestListingMissingHostsFailsWithoutServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, time.Hour)
		f.set("s", "server", "")

		const want = "no server is running"
		if _, err := f.agent.Missing(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("listing missing hosts without a server returned %v; want an error containing %q", err, want)
		}
	})
}
