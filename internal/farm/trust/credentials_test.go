package trust

import (
	"bytes"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

func TestFilesAreReadableByTheirOwnerOnly(t *testing.T) {
	dir := t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, "trust"), 0o755); err != nil {
		t.Fatal(err)
	}
	first := newFounder(t, Config{Dir: dir, Node: "one"})
	revoke(t, first, "two")
	var found []string
	err := filepath.WalkDir(string(first.ca.dir), func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		want := fs.FileMode(0o600)
		if entry.IsDir() {
			want = 0o700
		} else {
			found = append(found, entry.Name())
		}
		if info.Mode().Perm() != want {
			t.Errorf("%s has mode %o; want %o", path, info.Mode().Perm(), want)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if got, want := strings.Join(found, " "), "ca.crt ca.sealed node.crt node.key root.key seal.key state.json"; got != want {
		t.Errorf("files: %s; want %s", got, want)
	}
	sealed, err := first.ca.dir.read(caFile)
	if err != nil || bytes.Contains(sealed, []byte("certificate")) {
		t.Errorf("%s is not encrypted, or %v", caFile, err)
	}
}

func TestAMemberIsStillOneAfterARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		second := newMember(t, first, Config{Node: "two"})
		revoke(t, second, "three")
		again := reopen(t, second)
		if !again.IsMember() || !again.IsRevoked("three") || !reflect.DeepEqual(again.State(), second.State()) {
			t.Errorf("after a restart: member %v, state %+v; want true, %+v", again.IsMember(), again.State(), second.State())
		}
		if !again.Certificate().Equal(second.Certificate()) || len(again.GossipKeys()) != 1 || len(again.GossipKeys()[0]) != 32 {
			t.Error("after a restart the certificate or the gossip key is another one")
		}
		mustConnect(t, again, first)
	})
}

func TestOpenCreatesNothing(t *testing.T) {
	m := open(t, Config{Node: "one"})
	if m.IsMember() || m.Certificate() != nil || len(m.GossipKeys()) != 0 || m.State().Epoch != 0 {
		t.Errorf("a new node: member %v, certificate %v, state %v; want none", m.IsMember(), m.Certificate(), m.State())
	}
	if _, err := os.Stat(string(m.ca.dir)); !os.IsNotExist(err) {
		t.Errorf("Open() has created %s: %v", m.ca.dir, err)
	}
	if _, ok := metric(t, m, "p2pd_trust_certificate_expiry_seconds", ""); ok {
		t.Error("a node without a certificate has the metric p2pd_trust_certificate_expiry_seconds")
	}
}

func TestOnlyAHigherEpochChangesTheState(t *testing.T) {
	first := newFounder(t, Config{Node: "one"})
	now := first.State()
	for _, epoch := range []uint64{0, 1} {
		s := now.clone()
		s.Epoch, s.GossipKeys = epoch, [][]byte{newGossipKey()}
		if changed, err := first.update(s, nil); changed || err != nil || !reflect.DeepEqual(first.State(), now) {
			t.Errorf("update(epoch %d) after epoch 1 = %v, %v; want no change", epoch, changed, err)
		}
	}
	s := now.clone()
	s.Epoch, s.GossipKeys = 7, [][]byte{newGossipKey(), now.GossipKeys[0]}
	if changed, err := first.update(s, nil); !changed || err != nil || !reflect.DeepEqual(first.State(), s) {
		t.Errorf("update(epoch 7) = %v, %v; want a change", changed, err)
	}
	s.GossipKeys[0][0]++ // neither the argument nor results share memory with the State
	first.State().GossipKeys[0][0]++
	first.GossipKeys()[0][0]++
	if again := reopen(t, first); !reflect.DeepEqual(first.State(), again.State()) {
		t.Error("a caller can change the State in memory")
	}
	if value, _ := metric(t, first, "p2pd_trust_epoch", ""); value != 7 {
		t.Errorf("p2pd_trust_epoch = %v; want 7", value)
	}
}

func TestAnInvalidStateIsRefused(t *testing.T) {
	first := newFounder(t, Config{Node: "one"})
	leaf := first.Certificate().Raw
	for name, change := range map[string]func(*State){
		"no CA":                      func(s *State) { setCAs(t, first, s) },
		"a node's certificate as CA": func(s *State) { setCAs(t, first, s, s.CAs[0], leaf) },
		"junk as CA":                 func(s *State) { setCAs(t, first, s, s.CAs[0], []byte("junk")) },
		"too many CAs":               func(s *State) { setCAs(t, first, s, slices.Repeat(s.CAs, maxCAs+1)...) },
		"no gossip key":              func(s *State) { s.GossipKeys = nil },
		"a short gossip key":         func(s *State) { s.GossipKeys = append(s.GossipKeys, make([]byte, 16)) },
		"too many gossip keys":       func(s *State) { s.GossipKeys = append(s.GossipKeys, make([][]byte, maxGossipKeys)...) },
		"too many revoked nodes": func(s *State) {
			s.Revoked = make(map[string]Revocation)
			for i := range maxRevoked + 1 {
				s.Revoked[time.Duration(i).String()] = Revocation{}
			}
		},
	} {
		s := first.State()
		s.Epoch++
		change(&s)
		if changed, err := first.update(s, nil); changed || err == nil || first.State().Epoch != 1 {
			t.Errorf("update() with %s = %v, %v; want an error", name, changed, err)
		}
	}
}

// The attacker is a member, and has got a State with its own CA into the catalog or to another node.
func TestAListOfCAsNeedsTheRootKey(t *testing.T) {
	first, attacker := newFounder(t, Config{Node: "one"}), newFounder(t, Config{Node: "attacker"})
	good, evil := first.State(), attacker.State()
	for name, cas := range map[string]pki.CAList{
		"one more CA":                {Root: good.Root, Number: 2, CAs: append(good.CAList.Clone().CAs, evil.CAs...), Signature: good.Signature},
		"the same number":            {Root: good.Root, Number: 1, CAs: append(good.CAList.Clone().CAs, evil.CAs...), Signature: good.Signature},
		"the attacker's signature":   {Root: good.Root, Number: 2, CAs: evil.CAs, Signature: evil.Signature},
		"the attacker's root":        evil.CAList,
		"no root key at all":         {Number: 2, CAs: evil.CAs},
		"the old list, counted back": {Root: good.Root, Number: 0, CAs: good.CAs, Signature: good.Signature},
	} {
		s := first.State()
		s.CAList, s.Epoch = cas, firstEpoch(cas.Number)+5
		if changed, _ := first.update(s, nil); changed || !reflect.DeepEqual(first.State(), good) {
			t.Errorf("update() with %s changed the State", name)
		}
	}
}

func TestConnectionsCloseWithTheCAOfTheirCertificates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		second := newMember(t, first, Config{Node: "two"})
		c := mustConnect(t, second, first)
		other, err := pki.NewCA(farmName)
		if err != nil {
			t.Fatal(err)
		}
		s := first.State()
		setCAs(t, first, &s, s.CAs[0], other.Certificate())
		if _, err := first.update(s, nil); err != nil {
			t.Fatal(err)
		}
		if err := c.exchange(t); err != nil {
			t.Errorf("one more CA has closed a connection: %v", err)
		}
		setCAs(t, first, &s, other.Certificate())
		if _, err := first.update(s, nil); err != nil {
			t.Fatal(err)
		}
		if c.exchange(t) == nil {
			t.Error("a connection is still open after the CA of its certificate was removed")
		}
	})
}

func TestCertificatesOfOthersAreRefused(t *testing.T) {
	first := newFounder(t, Config{Node: "one"})
	second, third := open(t, Config{Node: "two"}), newMember(t, first, Config{Node: "three"})
	others := third.Certificate().Raw
	if err := second.enroll(first.State(), others); err == nil {
		t.Error("enroll() of a node without a key = nil; want an error")
	}
	good := issue(t, first, second, second.credentials.cfg)
	if err := second.enroll(newFounder(t, Config{Node: "one"}).State(), good); err == nil {
		t.Error("enroll() with the state of another farm = nil; want an error")
	}
	elsewhere := second.credentials.cfg
	elsewhere.Farm = "other"
	for name, der := range map[string][]byte{
		"no certificate": nil, "junk": []byte("junk"), "another node's": others, "another farm's": issue(t, first, second, elsewhere),
	} {
		if err := second.enroll(first.State(), der); err == nil || second.IsMember() {
			t.Errorf("enroll() with %s = %v; want an error", name, err)
		}
	}
	if err := second.enroll(first.State(), good); err != nil || !second.IsMember() {
		t.Errorf("enroll() = %v, member: %v; want nil, true", err, second.IsMember())
	}
	if value, ok := metric(t, second, "p2pd_trust_certificate_expiry_seconds", ""); !ok || int64(value) != second.Certificate().NotAfter.Unix() {
		t.Errorf("p2pd_trust_certificate_expiry_seconds = %v; want %v", value, second.Certificate().NotAfter.Unix())
	}
	if err := second.enroll(newFounder(t, Config{Node: "one"}).State(), good); err == nil {
		t.Error("enroll() of a member of another farm = nil; want an error")
	}
}

func TestAMemberCannotFoundAFarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		ca := first.State().CAs[0]
		time.Sleep(365 * 24 * time.Hour) // not even after its certificate has expired
		again := reopen(t, first)
		if err := again.Found(); err == nil || !bytes.Equal(again.State().CAs[0], ca) {
			t.Errorf("Found() on a node that was a member = %v; want an error and the old CA", err)
		}
	})
}

func TestFoundCanBeRepeatedAfterACrash(t *testing.T) {
	order := []string{caFile, sealKeyFile, keyFile, stateFile, caCertFile}
	for i, last := range order {
		whole, broken := newFounder(t, Config{Node: "one"}), open(t, Config{Node: "one"})
		for _, name := range order[:i+1] {
			raw, err := whole.ca.dir.read(name)
			if err != nil {
				t.Fatal(err)
			}
			if err := broken.ca.dir.write(name, raw); err != nil {
				t.Fatal(err)
			}
		}
		again := reopen(t, broken)
		if again.IsMember() {
			t.Errorf("after a crash behind %s the node is a member", last)
		}
		if err := again.Found(); err != nil || !again.IsMember() {
			t.Errorf("Found() after a crash behind %s = %v; want a member", last, err)
		}
		if err := reopen(t, again).Found(); err == nil {
			t.Error("Found() of a founder = nil; want an error")
		}
	}
}

func TestOpenNamesADamagedFile(t *testing.T) {
	for _, name := range []string{certFile, keyFile, stateFile} {
		first := newFounder(t, Config{Node: "one"})
		if err := first.ca.dir.write(name, []byte("junk")); err != nil {
			t.Fatal(err)
		}
		_, err := Open(first.credentials.cfg, Dependencies{}, slog.New(slog.DiscardHandler))
		if err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("Open() with a damaged %s = %v; want an error that names it", name, err)
		}
	}
	other := newFounder(t, Config{Node: "one"}).credentials.cfg
	other.Node = "two"
	if _, err := Open(other, Dependencies{}, slog.New(slog.DiscardHandler)); err == nil || !strings.Contains(err.Error(), `"one"`) {
		t.Errorf("Open() of another node's directory = %v; want an error that names the node", err)
	}
}

func TestANodeAlwaysRequestsCertificatesForTheSameKey(t *testing.T) {
	m := open(t, Config{Node: "one"})
	hashes := make(map[[32]byte]bool)
	for range 3 {
		der, err := reopen(t, m).credentials.request()
		if err != nil {
			t.Fatal(err)
		}
		r, err := pki.ParseNodeRequest(der)
		if err != nil {
			t.Fatal(err)
		}
		hashes[r.KeyHash()] = true
	}
	first := newFounder(t, m.credentials.cfg)
	if !hashes[pki.KeyHash(first.Certificate())] || len(hashes) != 1 {
		t.Errorf("%d keys were requested; want one, that of the certificate", len(hashes))
	}
}

// block makes a file impossible to write, even for root, by a directory in its place. The result removes the directory.
func block(t *testing.T, m *Trust, name string) (unblock func()) {
	t.Helper()
	path := filepath.Join(string(m.ca.dir), name)
	if err := os.RemoveAll(path); err != nil {
		t.Fatal(err)
	}
	if err := os.MkdirAll(filepath.Join(path, "x"), 0o700); err != nil {
		t.Fatal(err)
	}
	return func() {
		if err := os.RemoveAll(path); err != nil {
			t.Fatal(err)
		}
	}
}

func TestARevocationTakesEffectWhenTheDiskIsFull(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "stolen")
		var unblock []func()
		for _, n := range all[:2] {
			unblock = append(unblock, block(t, n.Trust, stateFile))
		}
		c := mustConnect(t, all[2].Trust, all[1].Trust)
		key := string(all[1].GossipKeys()[0])
		if _, err := all[0].Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(10*time.Second, "the revocation is in effect", func() bool { return all[0].IsRevoked("stolen") && all[1].IsRevoked("stolen") })
		if c.exchange(t) == nil {
			t.Error("a connection with a revoked node is still open")
		}
		farm.eventually(5*time.Minute, "the gossip key is replaced", func() bool {
			keys := all[1].GossipKeys()
			return len(keys) == 1 && string(keys[0]) != key
		})
		if got := strings.Join(all[1].Alarms(), " "); !strings.Contains(got, "trust state") || !strings.Contains(got, "cannot be written") {
			t.Errorf("Alarms() = %q; want that the state cannot be written", got)
		}
		if epochs := all[1].changed; len(epochs) == 0 || epochs[len(epochs)-1] != all[1].State().Epoch {
			t.Errorf("Changed was called for epochs %v; want %d last", epochs, all[1].State().Epoch)
		}
		for i, n := range all[:2] {
			unblock[i]()
			farm.eventually(2*retryWritesAfter, "the state is written", func() bool { return len(n.Alarms()) == 0 })
		}
		if again := all[1].restart(); !again.IsRevoked("stolen") {
			t.Error("a restart has lost the revocation")
		}
	})
}

func TestCertificatesAreRenewedWhenTheDiskIsFull(t *testing.T) {
	withFarm(t, Config{Lifetime: 2 * time.Hour}, func(t *testing.T, farm *virtualFarm) {
		b := farm.start(1, "a", "b")[1]
		unblock := []func(){block(t, b.Trust, certFile), block(t, b.Trust, registryFile)}
		if err := b.SetRegistryNames([]string{"b.example"}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Until(b.Certificate().NotAfter.Add(time.Minute)))
		synctest.Wait()
		if !b.IsMember() {
			t.Error("the node's certificate was not renewed")
		}
		if pair, err := b.RegistryCertificate(nil); err != nil || time.Now().After(pair.Leaf.NotAfter) {
			t.Errorf("RegistryCertificate() = %v; want a valid one", err)
		}
		if got := b.Alarms(); len(got) != 2 || !strings.Contains(got[0], certFile) || !strings.Contains(got[1], registryFile) {
			t.Errorf("Alarms() = %q; want one for each certificate", got)
		}
		for _, f := range unblock {
			f()
		}
		farm.eventually(2*retryWritesAfter, "both are written", func() bool { return len(b.Alarms()) == 0 })
		shown := b.Certificate()
		if b = b.restart(); !b.Certificate().Equal(shown) {
			t.Error("after a restart the node has another certificate")
		}
	})
}

func TestFoundHasNoEffectWhenTheDiskIsFull(t *testing.T) {
	m := open(t, Config{Node: "one"})
	unblock := block(t, m, caCertFile)
	if err := m.Found(); err == nil || m.State().Epoch != 0 || m.Certificate() != nil {
		t.Errorf("Found() = %v, epoch %d; want an error and no farm", err, m.State().Epoch)
	}
	unblock()
	if err := m.Found(); err != nil {
		t.Errorf("Found() after the disk is writable again = %v", err)
	}
}

func TestANodeThatLeavesCanJoinAnotherFarmOrFoundOne(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "b")[0]
		n := farm.open("n")
		if err := n.Found(); err != nil {
			t.Fatal(err)
		}
		ca := n.State().CAs[0]
		if err := n.Join(t.Context(), farm.token(a, 2), []string{"a"}); err == nil {
			t.Error("Join() of a member of another farm = nil; want an error")
		}
		if err := n.Leave(); err != nil {
			t.Fatalf("Leave() = %v", err)
		}
		if n.IsMember() || n.Certificate() != nil || n.State().Epoch != 0 || len(n.GossipKeys()) != 0 || n.ca.get() != nil {
			t.Errorf("after Leave() the node still has %+v", n.State())
		}
		files, err := os.ReadDir(string(n.ca.dir))
		if err != nil || len(files) != 1 || files[0].Name() != keyFile {
			t.Errorf("after Leave() the directory has %v, %v; want %s alone", files, err, keyFile)
		}
		if err := n.Join(t.Context(), farm.token(a, 1), []string{"a"}); err != nil {
			t.Fatalf("Join() after Leave() = %v", err)
		}
		if contains(n.State().CAs, ca) || !contains(n.State().CAs, a.State().CAs[0]) {
			t.Error("the node does not have exactly the CA of the farm that it has joined")
		}
		if err := n.Leave(); err != nil {
			t.Fatal(err)
		}
		if again := farm.open("n"); again.IsMember() || again.State().Epoch != 0 {
			t.Error("a restart brings back a farm that the node has left")
		} else if err := again.Found(); err != nil || !again.IsMember() {
			t.Errorf("Found() after Leave() = %v; want a member", err)
		}
	})
}

func TestLeavingARunningFarmClosesItsConnections(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		c := mustConnect(t, all[1].Trust, all[0].Trust)
		if err := all[1].Leave(); err != nil {
			t.Fatal(err)
		}
		if c.exchange(t) == nil {
			t.Error("a connection with a member is still open after Leave()")
		}
		time.Sleep(3 * time.Hour) // the background work must not bring the farm back
		if all[1].IsMember() || all[1].State().Epoch != 0 || len(all[1].Alarms()) != 0 {
			t.Errorf("three hours after Leave(): member %v, epoch %d, alarms %q; want none", all[1].IsMember(), all[1].State().Epoch, all[1].Alarms())
		}
		if err := all[1].Join(t.Context(), farm.token(all[0], 1), []string{"a"}); err != nil {
			t.Errorf("Join() of the same farm again = %v", err)
		}
		if !bytes.Equal(all[1].GossipKeys()[0], all[0].GossipKeys()[0]) {
			t.Error("after joining again the gossip key is not the farm's")
		}
	})
}
