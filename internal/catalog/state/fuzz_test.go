package state

import (
	"bytes"
	"reflect"
	"testing"

	"github.com/hashicorp/raft"
)

func FuzzUnmarshalCommand(f *testing.F) {
	for _, c := range sampleCommands() {
		f.Add(c.Marshal())
	}
	f.Add(futureCommand(false))
	f.Add(futureCommand(true))

	f.Fuzz(func(t *testing.T, raw []byte) {
		m := NewMachine()
		m.Apply(&raft.Log{Index: 1, Data: raw})
		c, err := UnmarshalCommand(raw)
		if err != nil {
			return
		}

		again, err := UnmarshalCommand(c.Marshal())
		if err != nil || !reflect.DeepEqual(again, c) {
			t.Errorf("UnmarshalCommand(Marshal(%+v)) = %+v, %v; want the same command", c, again, err)
		}
		if got, want := dump(restoreMachine(t, snapshotOf(t, m)).View().s), dump(m.View().s); got != want {
			t.Errorf("state restored from a snapshot after %+v:\n%s\nwant:\n%s", c, got, want)
		}
	})
}

func FuzzRestore(f *testing.F) {
	m := NewMachine()
	f.Add(snapshotBody(f, m))
	for i, c := range sampleCommands() {
		m.Apply(&raft.Log{Index: uint64(i + 1), Data: c.Marshal()})
	}
	f.Add(snapshotBody(f, m))

	f.Fuzz(func(t *testing.T, records []byte) {
		// Append a valid checksum, because random input would otherwise always be rejected.
		var b bytes.Buffer
		out := newRecordWriter(&b)
		out.write([]byte(snapshotMagic))
		out.write(records)
		out.write(out.sum.Sum(nil))
		_ = out.w.Flush()

		v, err := ReadSnapshot(&b)
		if err != nil {
			return
		}

		m := NewMachine()
		m.publish(v.s)
		if got, want := dump(restoreMachine(t, snapshotOf(t, m)).View().s), dump(v.s); got != want {
			t.Errorf("state after a snapshot round trip:\n%s\nwant:\n%s", got, want)
		}

		for i, c := range sampleCommands() {
			m.Apply(&raft.Log{Index: v.Index() + uint64(i), Data: c.Marshal()})
		}
	})
}

// snapshotBody returns a snapshot of m without its magic header and checksum.
func snapshotBody(t testing.TB, m *Machine) []byte {
	raw := snapshotOf(t, m)
	return raw[len(snapshotMagic) : len(raw)-32]
}

func FuzzUnmarshalResult(f *testing.F) {
	f.Add(Result{Index: 7, Err: &MissingError{"app", sampleCommands()[3].Do.(PutManifest).Blobs}}.Marshal())
	f.Add(Result{Index: 7, Err: ErrInUse}.Marshal())

	f.Fuzz(func(t *testing.T, raw []byte) {
		r, err := UnmarshalResult(raw)
		if err != nil {
			return
		}

		again, err := UnmarshalResult(r.Marshal())
		if err != nil || again.Index != r.Index || failureOf(again.Err) != failureOf(r.Err) {
			t.Errorf("UnmarshalResult(Marshal(%+v)) = %+v, %v; want the same result", r, again, err)
		}
	})
}
