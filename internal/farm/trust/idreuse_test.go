package trust

import (
	"net"
	"testing"
)

// takeID lets the operator free the ID of the trusted node "gone", and returns an ordinary member that has joined with that ID.
func (f *virtualFarm) takeID(free func() error) *Trust {
	f.t.Helper()
	a := f.node("a")
	if err := a.SetTrustedPlaces(f.t.Context(), 0); err != nil {
		f.t.Fatal(err)
	}
	f.node("gone").stop()
	if err := free(); err != nil {
		f.t.Fatal(err)
	}
	thief, err := f.joinAs("gone", f.token(a, 1))
	if err != nil || a.IsTrusted("gone") {
		f.t.Fatalf("Join() = %v, and IsTrusted() = %t; want an ordinary member", err, a.IsTrusted("gone"))
	}
	return thief
}

func TestANodeThatHasMissedARemovalDoesNotTrustTheNextHolderOfTheID(t *testing.T) {
	for name, free := range map[string]func(a *virtualNode) error{
		"rm":      func(a *virtualNode) error { return a.RemoveNode(a.farm.t.Context(), "gone") },
		"readmit": func(a *virtualNode) error { return a.Readmit(a.farm.t.Context(), "gone") },
	} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				all := farm.start(1, "a", "gone", "off")
				a, off := all[0], all[2]
				off.stop()
				thief := farm.takeID(func() error { return free(a) })
				if c := connect(t, thief, off.Trust, "off"); c.acceptedError == nil && off.IsTrusted(c.acceptedID) {
					t.Error("Server() accepts the ordinary member as a trusted node")
				}
				if c := connect(t, off.Trust, thief, "gone"); c.dialError == nil && off.IsTrusted(c.dialedID) {
					t.Error("Client() accepts the ordinary member as a trusted node")
				}
				if silent := off.CatchUp(t.Context()); len(silent) > 0 {
					t.Fatalf("CatchUp() = %v; want no silent node", silent)
				}
				mustConnect(t, thief, off.Trust)
				if err := a.SetTrusted(t.Context(), "gone", true); err != nil {
					t.Fatal(err)
				}
				mustConnect(t, thief, a.Trust)
			})
		})
	}
}

// Raft's configuration names a removed voter until the leader has replaced it.
func TestTheNextHolderOfAVotersIDGetsNoRaftStream(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "gone")[0]
		thief := farm.takeID(func() error { return a.RemoveNode(t.Context(), "gone") })
		dial := func() error {
			near, far := net.Pipe()
			defer near.Close()
			go func() { _, _, _, _ = thief.Server(t.Context(), far) }()
			_, _, err := a.Client(t.Context(), near, "gone", "pullonce-raft/1")
			return err
		}
		if dial() == nil {
			t.Error("Client() opens a Raft stream to an ordinary member")
		}
		if err := a.SetTrusted(t.Context(), "gone", true); err != nil {
			t.Fatal(err)
		}
		if err := dial(); err != nil {
			t.Errorf("Client() after SetTrusted() = %v; want a Raft stream", err)
		}
	})
}
