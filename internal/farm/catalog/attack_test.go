package catalog

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// These tests attack a farm as somebody does who has the certificate of one ordinary member, mallory, and makes calls by hand.

// underAttack returns the trusted nodes of a farm with five voters, and mallory, which is the only node in its zone.
func underAttack(n *fakeNetwork) (trusted []*fakeNode, mallory *fakeNode) {
	n.distrust("mallory")
	trusted = n.farmOf(6)
	mallory = n.add("mallory", "far away")
	for _, f := range append(trusted, mallory) {
		f.start()
	}
	n.votersAre(40*time.Second, 5)
	n.until(20*time.Second, "mallory in the farm", func() bool { return mallory.catalog.ID() == trusted[0].catalog.ID() })
	return trusted, mallory
}

// client returns a client that calls node in f's name.
func (f *fakeNode) client(node string) catalogpb.CatalogClient {
	return catalogpb.NewCatalogClient(fakeConn{f.net, f.id, node})
}

// wantCode fails the test unless err is a gRPC status with that code.
func wantCode(t *testing.T, call string, err error, want codes.Code) {
	t.Helper()
	if got := status.Code(err); got != want {
		t.Errorf("%s = %v; want %v", call, err, want)
	}
}

func TestAMemberReadsAndChangesNoSetting(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		trusted, mallory := underAttack(n)
		const key = "trust/state"
		if err := trusted[0].set(key, "the farm's CA"); err != nil {
			t.Fatal(err)
		}
		id, leader := mallory.catalog.ID(), n.leaderStatus().Leader
		_, index, err := trusted[0].catalog.SettingAt(t.Context(), key, false)
		if err != nil {
			t.Fatal(err)
		}
		for name, do := range map[string]Action{
			"SetSetting": SetSetting{Key: key, Value: []byte("another CA")}, "SwapSetting": SwapSetting{Key: key, Value: []byte("another CA"), IfIndex: index},
			"deletion": SetSetting{Key: key, Value: nil}, "users": SetSetting{Key: "access/user/mallory", Value: []byte("hash")}, "any setting": SetSetting{Key: "x", Value: []byte("y")},
			"PutPin": PutPin{Name: "docker.io/library/nginx:latest", Digest: digestOf("evil"), Until: time.Time{}}, "Unpin": state.Unpin{Name: "x"},
			"Forget": state.Forget{Before: time.Now()},
		} {
			request := &catalogpb.ApplyRequest{Catalog: id, Command: Command{Do: do}.Marshal(), Credential: "Basic YWxpY2U6cHc="}
			_, err := mallory.client(leader).Apply(t.Context(), request)
			wantCode(t, name, err, codes.PermissionDenied)
			if _, err := mallory.catalog.Apply(t.Context(), "", do); !errors.Is(err, oci.ErrDenied) {
				t.Errorf("%s through mallory's node = %v; want ErrDenied", name, err)
			}
		}
		for _, f := range trusted {
			for _, stale := range []bool{false, true} {
				for _, q := range []*catalogpb.Question{
					{Kind: catalogpb.Question_KIND_SETTING, Name: key}, {Kind: catalogpb.Question_KIND_SETTINGS, Count: 10},
				} {
					reply, err := mallory.client(f.id).Query(t.Context(), &catalogpb.QueryRequest{Catalog: id, Stale: stale, Question: q})
					wantCode(t, q.String(), err, codes.PermissionDenied)
					if reply.GetAnswer() != nil {
						t.Errorf("%v was answered", q)
					}
				}
			}
		}
		began := time.Now()
		if value, err := mallory.catalog.Setting(t.Context(), key, false); !errors.Is(err, oci.ErrDenied) || time.Since(began) > time.Second {
			t.Errorf("Setting through mallory's node = %q, %v after %v; want ErrDenied at once", value, err, time.Since(began))
		}
		if value, at, err := trusted[1].catalog.SettingAt(t.Context(), key, false); string(value) != "the farm's CA" || at != index || err != nil {
			t.Errorf("SettingAt = %q at %d, %v; want it unchanged at %d", value, at, err, index)
		}
	})
}

func TestAMemberBecomesNoVoter(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		trusted, mallory := underAttack(n) // the voters would be spread better with mallory
		n.until(10*time.Second, "a spare trusted node", func() bool { return len(n.leaderStatus().Voters) == 5 })
		for range 20 {
			time.Sleep(10 * time.Second)
			if hasVoter(n.leaderStatus(), "mallory") || mallory.catalog.local.current() != nil {
				t.Fatal("mallory keeps a replica")
			}
		}
		for _, f := range trusted {
			id := f.catalog.local.identity()
			if !id.Replica {
				continue
			}
			stream, err := mallory.dialStream(t.Context(), f.id)
			if err != nil {
				t.Fatal(err)
			}
			l := newLayer(id.Catalog, "forged", Config{Node: "mallory"}, Parts{})
			if err := l.handshake(stream, id.Raft, f.id, time.Second); err == nil || !strings.Contains(err.Error(), "not trusted") {
				t.Errorf("raft stream of mallory to %s: %v; want it refused", f.id, err)
			}
			_ = stream.Close()
		}
	})
}

func TestAMemberRemovesNoReplicaAndReadsNoBackup(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		trusted, mallory := underAttack(n)
		before := n.leaderStatus()
		for _, f := range trusted {
			id, client := f.catalog.local.identity(), mallory.client(f.id)
			_, err := client.Retire(t.Context(), &catalogpb.RetireRequest{Catalog: id.Catalog, Raft: id.Raft})
			wantCode(t, "Retire", err, codes.PermissionDenied)
			_, err = client.Confirm(t.Context(), &catalogpb.ConfirmRequest{Catalog: id.Catalog, Raft: id.Raft})
			wantCode(t, "Confirm", err, codes.PermissionDenied)
			for _, leader := range []string{"mallory", before.Leader} {
				_, err = client.Join(t.Context(), &catalogpb.JoinRequest{Catalog: id.Catalog, Leader: leader})
				wantCode(t, "Join", err, codes.PermissionDenied)
			}
			stream := &backupStream{ctx: calledBy(t.Context(), "mallory")}
			err = (&server{catalog: f.catalog}).Backup(&catalogpb.BackupRequest{Catalog: id.Catalog}, stream)
			wantCode(t, "Backup", err, codes.PermissionDenied)
			if stream.sent > 0 {
				t.Errorf("%s has sent %d parts of a backup", f.id, stream.sent)
			}
		}
		if err := mallory.catalog.Bootstrap(t.Context()); !errors.Is(err, oci.ErrDenied) {
			t.Errorf("Bootstrap on mallory's node = %v; want ErrDenied", err)
		}
		time.Sleep(time.Minute)
		if after := n.leaderStatus(); after.Term != before.Term || len(after.Voters) != 5 || after.Tolerance != 2 {
			t.Errorf("the catalog is %+v; want it as before: %+v", after, before)
		}
	})
}

// A backupStream counts what is sent through it.
type backupStream struct {
	grpc.ServerStream
	ctx  context.Context
	sent int
}

func (s *backupStream) Context() context.Context { return s.ctx }

func (s *backupStream) Send(*catalogpb.BackupReply) error { s.sent++; return nil }

// A liar is a node that claims to lead a newer catalog, which an operator has founded to replace the farm's one.
type liar struct {
	catalogpb.UnimplementedCatalogServer
	catalog string // that it claims to replace
}

func (l liar) Hello(context.Context, *catalogpb.HelloRequest) (*catalogpb.HelloReply, error) {
	return &catalogpb.HelloReply{
		Node: "mallory", Catalog: "forged", Raft: "r", Replica: true, Leader: "mallory", Term: 1 << 40, Commit: 1 << 40, Applied: 1 << 40,
		Servers: []*catalogpb.Server{{Node: "mallory", Raft: "r", Voter: true}}, Replaced: []string{l.catalog},
	}, nil
}

func TestAMemberReplacesNoCatalogByALie(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		trusted, mallory := underAttack(n)
		id := trusted[0].catalog.ID()
		n.mu.Lock()
		mallory.impl = liar{catalog: id}
		n.mu.Unlock()
		late := n.add("late", "")
		late.start()
		time.Sleep(2 * time.Minute)
		for _, f := range append(trusted, late) {
			if got := f.catalog.ID(); got != id {
				t.Errorf("%s belongs to catalog %s; want %s", f.id, got, id)
			}
		}
		n.until(time.Second, "a write", func() bool { return trusted[0].set("k", "v") == nil })
		if s := n.leaderStatus(); len(s.Voters) != 5 || s.Trouble != "" {
			t.Errorf("the catalog is %+v; want five voters and no trouble", s)
		}
	})
}

// withoutUsers is the Authorizer of a farm without access control.
type withoutUsers struct{}

func (withoutUsers) Authorize(context.Context, string, access.Credential, string, access.Action) error {
	return nil
}

func (withoutUsers) Grant(context.Context, string, access.Credential) (access.Grant, error) {
	return access.Grant{Open: true}, nil
}

func TestAMemberCannotFillTheMemoryOfTheVoters(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		n.users = withoutUsers{}
		trusted, mallory := underAttack(n)
		put := PutManifest{Repository: "app", Subject: digestOf("subject"), Annotations: map[string]string{"x": strings.Repeat("x", 512<<10)}}
		accepted := 0
		for i := range 40 {
			time.Sleep(30 * time.Second)
			put.Descriptor.Digest = digestOf(fmt.Sprint(i))
			raw := Command{Do: put}.Marshal()
			reply, err := mallory.client(n.leaderStatus().Leader).Apply(t.Context(), &catalogpb.ApplyRequest{Catalog: mallory.catalog.ID(), Command: raw})
			if err == nil && reply.GetRedirect() == nil {
				accepted += len(raw)
			}
		}
		if most := memberBytes + memberBytes/24; accepted == 0 || accepted > most {
			t.Errorf("mallory has written %d bytes in 20 minutes; want some, and at most %d", accepted, most)
		}
		began := time.Now()
		_, err := mallory.catalog.Apply(t.Context(), "", put)
		if !errors.Is(err, ErrTooManyWrites) || time.Since(began) > time.Second {
			t.Errorf("Apply of a member that has written too much = %v after %v; want ErrTooManyWrites at once", err, time.Since(began))
		}
		if err := trusted[0].push("app", "latest", "text"); err != nil {
			t.Errorf("push through another node = %v", err)
		}
	})
}

// A leader that has just started may have missed that a node was revoked. The setting that says so is in its own replica.
func TestALeaderThatDoesNotKnowTheRevokedNodesAcceptsNoWritesOfOthers(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		n.users = withoutUsers{}
		trusted, _ := underAttack(n)
		if err := trusted[0].set("revoked", "x"); err != nil {
			t.Fatal(err)
		}
		leader := n.leaderStatus().Leader
		other := trusted[slices.IndexFunc(trusted, func(f *fakeNode) bool { return f.id != leader })]
		if err := other.set("k", "v"); !errors.Is(err, ErrNoQuorum) || !strings.Contains(err.Error(), errTrustLags.Error()) {
			t.Errorf("a write through another node = %v; want ErrNoQuorum with the reason", err)
		}
		if _, err := other.catalog.Setting(t.Context(), "revoked", false); err != nil {
			t.Errorf("a read = %v; want none: the leader itself may depend on it", err)
		}
		n.mu.Lock()
		n.revoked = "x"
		n.mu.Unlock()
		n.until(10*time.Second, "a write when the leader knows them", func() bool { return other.set("k", "v") == nil })
	})
}

// teamUsers lets alice write in team/app, and everybody read.
type teamUsers struct{}

const alice access.Credential = "Basic YWxpY2U6cHc="

func (teamUsers) Authorize(_ context.Context, node string, login access.Credential, repository string, action access.Action) error {
	switch {
	case node != "mallory":
		return errors.New("asked about the wrong member")
	case login != "" && login != alice:
		return &access.TooManyLoginsError{RetryAfter: 3 * time.Second}
	case action == access.Read, login == alice && repository == "team/app" && action == access.Write:
		return nil
	case login == "":
		return &access.UnauthorizedError{}
	}
	return &access.DeniedError{Message: "not in this repository"}
}

// Grant returns the login and the member as the user, so that a test sees them.
func (teamUsers) Grant(_ context.Context, node string, login access.Credential) (access.Grant, error) {
	return access.Grant{User: string(login) + " at " + node}, nil
}

func TestAMemberChangesHostedNamesOnlyWithTheLoginOfAUser(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		n.users = teamUsers{}
		trusted, mallory := underAttack(n)
		for _, repository := range []string{"team/app", "other"} {
			if err := trusted[0].push(repository, "latest", "good"); err != nil { // for clients that it has checked itself
				t.Fatal(err)
			}
		}
		good := digestOf("good")
		apply := func(login access.Credential, do Action) error {
			r, err := mallory.catalog.Apply(t.Context(), login, do)
			return errors.Join(err, r.Err)
		}
		for _, repository := range []string{"team/app", "other"} {
			for _, do := range []Action{
				PutTag{Repository: repository, Tag: "latest", Digest: good},
				DeleteTag{Repository: repository, Tag: "latest"},
				DeleteManifest{Repository: repository, Digest: good},
				LinkBlob{Repository: repository, Digest: digestOf("evil"), Size: 1},
				UnlinkBlob{Repository: repository, Digest: digestOf("layer of good")},
				PutManifest{Repository: repository, Descriptor: oci.Descriptor{Digest: digestOf("evil")}, Tags: []string{"latest"}},
			} {
				if err := apply("", do); !errors.Is(err, oci.ErrUnauthorized) {
					t.Errorf("%T in %s without a login = %v; want ErrUnauthorized", do, repository, err)
				}
				if busy, ok := errors.AsType[*access.TooManyLoginsError](apply("Bearer guessed", do)); !ok || busy.RetryAfter != 3*time.Second {
					t.Errorf("%T in %s with a guessed login = %v; want a wait of 3s", do, repository, busy)
				}
				if repository == "other" {
					if err := apply(alice, do); !errors.Is(err, oci.ErrDenied) {
						t.Errorf("%T in %s by alice = %v; want ErrDenied", do, repository, err)
					}
				}
			}
		}
		if err := apply(alice, DeleteTag{Repository: "team/app", Tag: "latest"}); !errors.Is(err, oci.ErrDenied) {
			t.Errorf("DeleteTag by alice, who may only write = %v; want ErrDenied", err)
		}
		if err := apply(alice, PutTag{Repository: "team/app", Tag: "v2", Digest: good}); err != nil {
			t.Errorf("PutTag by alice = %v", err)
		}
		n.reads("team/app", "latest", "good")
		n.reads("other", "latest", "good")
	})
}

func TestAVoterAnswersForTheRightsOfAMembersClients(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		n.users = teamUsers{}
		trusted, mallory := underAttack(n)
		for _, f := range append(trusted, mallory) {
			for _, login := range []access.Credential{"", alice} {
				g, isLocal, err := f.catalog.Grant(t.Context(), login)
				if want := string(login) + " at " + f.id; g.User != want || isLocal != hasVoter(n.leaderStatus(), f.id) || err != nil {
					t.Errorf("Grant(%q) on %s = %+v, %t, %v; want user %q", login, f.id, g, isLocal, err, want)
				}
			}
		}
		_, err := mallory.client(n.leaderStatus().Leader).Grant(t.Context(), &catalogpb.GrantRequest{
			Catalog: mallory.catalog.ID(), Credential: "Basic \n",
		})
		wantCode(t, "Grant with a malformed login", err, codes.Unauthenticated)
	})
}

func TestAVoterThatLosesItsTrustIsReplaced(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(7)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		voters := all[0].voterNodes()
		lost := n.nodes[voters[n.intn(len(voters))]] // sometimes the leader
		n.distrust(lost.id)
		n.until(15*time.Second, "a trusted voter in its place", func() bool {
			s := n.leaderStatus()
			return len(s.Voters) == 5 && !hasVoter(s, lost.id) && lost.catalog.local.current() == nil
		})
		if err := lost.set("k", "v"); !errors.Is(err, oci.ErrDenied) {
			t.Errorf("a write of the node that lost its trust = %v; want ErrDenied", err)
		}
	})
}

func TestStreamsEndWhenTheirNodeLosesItsTrust(t *testing.T) {
	bubble(t, 1, func(t *testing.T, _ *fakeNetwork) {
		l := newLayer("c", "ra", Config{Node: "a"}, Parts{})
		defer l.Close()
		ends := map[string]net.Conn{}
		for _, node := range []string{"b", "c", ""} {
			here, there := net.Pipe()
			defer here.Close()
			if _, err := l.track(there, node); err != nil {
				t.Fatal(err)
			}
			ends[node] = here
		}
		l.closeFrom(func(node string) bool { return node != "b" })
		for node, closed := range map[string]bool{"b": false, "c": true, "": false} {
			_ = ends[node].SetReadDeadline(time.Now().Add(time.Second))
			_, err := ends[node].Read(make([]byte, 1))
			if timeout := errors.Is(err, context.DeadlineExceeded) || strings.Contains(err.Error(), "timeout"); timeout == closed {
				t.Errorf("stream of %q: %v; want it closed: %t", node, err, closed)
			}
		}
	})
}

// slowUsers is teamUsers with a queue of passwords: Authorize sends to waiting, and then blocks until resume is closed.
type slowUsers struct {
	teamUsers
	waiting, resume chan struct{}
}

func (u slowUsers) Authorize(ctx context.Context, node string, login access.Credential, repository string, action access.Action) error {
	u.waiting <- struct{}{}
	<-u.resume
	return u.teamUsers.Authorize(ctx, node, login, repository, action)
}

// A member can delay the check of its login, by sending other passwords first. Meanwhile somebody else completes a push.
func TestAMemberRedefinesNothingThatWasPushedDuringItsLogin(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		users := slowUsers{waiting: make(chan struct{}), resume: make(chan struct{})}
		n.users = users
		trusted, mallory := underAttack(n)
		var attacks sync.WaitGroup
		for _, do := range []Action{
			LinkBlob{Repository: "team/app", Digest: digestOf("layer of good"), Size: 1},
			PutManifest{Repository: "team/app", Descriptor: oci.Descriptor{Digest: digestOf("good"), MediaType: "text/plain"}},
		} {
			attacks.Go(func() {
				if _, err := mallory.catalog.Apply(t.Context(), alice, do); !errors.Is(err, oci.ErrDenied) {
					t.Errorf("%T with a false description = %v; want ErrDenied", do, err)
				}
			})
			<-users.waiting
		}
		if err := trusted[0].push("team/app", "latest", "good"); err != nil {
			t.Error(err)
		}
		close(users.resume)
		attacks.Wait()
	})
}

// A revocation closes the connections of the member, which ends its calls. It does not interrupt the hashing of a password.
func TestACommandIsDroppedWhenItsCallEndsDuringTheLogin(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		users := slowUsers{waiting: make(chan struct{}), resume: make(chan struct{})}
		n.users = users
		trusted, mallory := underAttack(n)
		if err := errors.Join(trusted[0].push("team/app", "old", "evil"), trusted[0].push("team/app", "latest", "good")); err != nil {
			t.Fatal(err)
		}
		ctx, disconnect := context.WithCancel(t.Context())
		var attack sync.WaitGroup
		attack.Go(func() {
			_, _ = mallory.catalog.Apply(ctx, alice, PutTag{Repository: "team/app", Tag: "latest", Digest: digestOf("evil")})
		})
		<-users.waiting
		disconnect()
		synctest.Wait()
		close(users.resume)
		attack.Wait()
		n.reads("team/app", "latest", "good")
	})
}

// A member with a login can give one manifest a million tags. A voter then needs seconds for its note.
func TestANoteThatTakesSecondsKeepsNoNodeFromReadingNotes(t *testing.T) {
	bubble(t, 1, func(t *testing.T, n *fakeNetwork) {
		trusted, _ := underAttack(n)
		n.notesTake.Store(int64(10 * time.Second))
		for _, f := range trusted { // one of them has no replica
			if _, err := f.catalog.Notes(t.Context(), []oci.Digest{digestOf("slow")}, true); err != nil {
				t.Errorf("Notes on %s = %v; want an answer", f.id, err)
			}
		}
	})
}

// A recorder is an Observer that stores the pushed tags like the real one: with the context of the call, and in one setting.
type recorder struct {
	onCheck func()

	mu   sync.Mutex
	tags []string
}

func (h *recorder) Check(View, Action) error { h.onCheck(); return nil }

func (h *recorder) Pulled(string, oci.Digest) {}

func (h *recorder) Pushed(ctx context.Context, put PutManifest, _ uint64, _, _ string) {
	record := Command{Do: SetSetting{Key: "push", Value: []byte(strings.Join(put.Tags, " "))}}
	if ctx.Err() == nil && record.Check() == nil {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.tags = append(h.tags, put.Tags...)
	}
}

func TestAMemberMovesNoTagWithoutARecord(t *testing.T) {
	put := func(tags ...string) Action {
		return PutManifest{Repository: "team/app", Descriptor: oci.Descriptor{Digest: digestOf("evil")}, Tags: tags}
	}
	for name, c := range map[string]struct {
		do      Action
		cancels bool
	}{
		"PutTag":         {do: PutTag{Repository: "team/app", Tag: "latest", Digest: digestOf("evil")}},
		"cancelled call": {do: put("latest"), cancels: true},
		"very many tags": {do: put(append(slices.Repeat([]string{strings.Repeat("x", 128)}, 600), "latest")...)},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, n *fakeNetwork) {
				h := &recorder{onCheck: func() {}}
				n.users, n.observer = teamUsers{}, h
				trusted, mallory := underAttack(n)
				if _, err := mallory.catalog.Apply(t.Context(), alice, put()); err != nil {
					t.Fatal(err)
				}
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				if c.cancels {
					h.onCheck = cancel
				}
				_, _ = mallory.client(n.leaderStatus().Leader).Apply(ctx, &catalogpb.ApplyRequest{
					Catalog: mallory.catalog.ID(), Command: Command{Do: c.do}.Marshal(), Credential: string(alice),
				})
				time.Sleep(time.Minute)
				_, moved, err := trusted[0].catalog.Tag(t.Context(), "team/app", "latest", false)
				h.mu.Lock()
				defer h.mu.Unlock()
				if recorded := slices.Contains(h.tags, "latest"); err != nil || moved != recorded {
					t.Errorf("the tag has moved: %t, %v; the history has it: %t; want both or neither", moved, err, recorded)
				}
			})
		})
	}
}
