package state

import (
	"bytes"
	"errors"
	"io"
	"reflect"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/pullonce/pullonce/internal/oci"
)

var _ raft.BatchingFSM = (*Machine)(nil)

func TestCommandRoundTrip(t *testing.T) {
	put := image("team/app", "foreign", blob("config"))
	put.Optional = []oci.Digest{blob("foreign layer")}

	for _, c := range append(sampleCommands(), Command{start, put}) {
		got, err := UnmarshalCommand(c.Marshal())
		if err != nil || !reflect.DeepEqual(got, c) {
			t.Errorf("UnmarshalCommand(Marshal(%+v)) = %+v, %v; want the same command", c, got, err)
		}
	}
}

func TestCheckRejectsInvalidCommands(t *testing.T) {
	long := strings.Repeat("x", maxNameBytes+1)
	many := image("app", "m")
	for range 20_000 {
		many.Blobs = append(many.Blobs, blob("b"))
	}

	for _, c := range []struct {
		name string
		do   Action
		want error
	}{
		{"nil action", nil, ErrCommandInvalid},
		{"empty repository name", PutTag{"", "1", blob("m")}, ErrCommandInvalid},
		{"repository name too long", AddRepoLink{long, blob("m"), 1}, ErrCommandInvalid},
		{"invalid UTF-8 in repository name", DeleteManifest{"\xff", blob("m")}, ErrCommandInvalid},
		{"missing digest", AddRepoLink{"app", oci.Digest{}, 1}, ErrCommandInvalid},
		{"negative size", AddRepoLink{"app", blob("m"), -1}, ErrCommandInvalid},
		{"invalid tag", PutTag{"app", "a/b", blob("m")}, oci.ErrTagInvalid},
		{"empty tag in DeleteTag", DeleteTag{"app", ""}, oci.ErrTagInvalid},
		{"missing manifest descriptor", PutManifest{Repository: "app"}, ErrCommandInvalid},
		{"too many blobs", many, oci.ErrTooLarge},
		{"oversized value in SetSetting", SetSetting{"k", make([]byte, maxSettingBytes+1)}, oci.ErrTooLarge},
		{"oversized value in SwapSetting", SwapSetting{"k", make([]byte, maxSettingBytes+1), 1}, oci.ErrTooLarge},
		{"empty setting key", SwapSetting{"", []byte{1}, 0}, ErrCommandInvalid},
	} {
		if err := (Command{Do: c.do}).Check(); !errors.Is(err, c.want) {
			t.Errorf("%s: Check = %v; want %v", c.name, err, c.want)
		}
	}
}

func TestApplySkipsMalformedEntry(t *testing.T) {
	s := newScript(t)
	s.must(AddRepoLink{"app", blob("x"), 1})
	before := s.View()

	s.index++
	r := s.Apply(&raft.Log{Index: s.index, Data: []byte("\xffno command")}).(Result)
	if !errors.Is(r.Err, ErrCommandInvalid) || r.Index != s.index {
		t.Errorf("applying a malformed log entry returned %+v; want ErrCommandInvalid", r)
	}
	if v := s.View(); v.Index() != s.index || before.Index() != s.index-1 || s.Health() != nil {
		t.Errorf("Index() = %d, Health() = %v; want %d, nil", v.Index(), s.Health(), s.index)
	}

	s.must(AddRepoLink{"app", blob("y"), 1})
}

// futureCommand returns an encoded command with an unknown field, as a newer release might write. If nested is true,
// the field is inside the action instead of at the top level.
func futureCommand(nested bool) []byte {
	raw := Command{start, Unpin{"nginx"}}.Marshal()
	if nested {
		unpin := protowire.AppendTag(nil, 1, protowire.BytesType)
		unpin = protowire.AppendString(unpin, "nginx")
		unpin = protowire.AppendTag(unpin, 99, protowire.VarintType)
		unpin = protowire.AppendVarint(unpin, 1)
		return protowire.AppendBytes(protowire.AppendTag(nil, 9, protowire.BytesType), unpin)
	}
	return protowire.AppendBytes(protowire.AppendTag(raw, 99, protowire.BytesType), nil)
}

// The state machine stops applying entries when it encounters a command from a newer release (P8).
func TestApplyHaltsOnUnsupportedCommand(t *testing.T) {
	for _, nested := range []bool{false, true} {
		s := newScript(t)
		s.must(AddRepoLink{"app", blob("x"), 1})

		s.index++
		r := s.Apply(&raft.Log{Index: s.index, Data: futureCommand(nested)}).(Result)
		if !errors.Is(r.Err, oci.ErrUnsupported) || !errors.Is(s.Health(), oci.ErrUnsupported) {
			t.Errorf("Apply() = %v, Health() = %v; want ErrUnsupported from both", r.Err, s.Health())
		}

		if r := s.do(AddRepoLink{"app", blob("y"), 1}); !errors.Is(r.Err, oci.ErrUnsupported) {
			t.Errorf("Apply() after an unsupported command = %v; want ErrUnsupported", r.Err)
		}
		if v := s.View(); v.Index() != 1 || v.Linked("app", blob("y")) {
			t.Errorf("Index() = %d; want 1 and no later commands applied", v.Index())
		}

		// Taking a snapshot must fail, or Raft would discard the log entries that were never applied.
		if _, err := s.Snapshot(); !errors.Is(err, oci.ErrUnsupported) {
			t.Errorf("Snapshot() = %v; want ErrUnsupported", err)
		}
	}
}

func TestRestoreRejectsCorruptSnapshot(t *testing.T) {
	m := NewMachine()
	for i, c := range sampleCommands() {
		m.Apply(&raft.Log{Index: uint64(i + 1), Data: c.Marshal()})
	}
	raw := snapshotOf(t, m)

	s := newScript(t)
	s.must(AddRepoLink{"own", blob("x"), 1})
	want := dump(s.View().s)
	checkRejected := func(what string, raw []byte, wantErr error) {
		t.Helper()
		if err := s.Restore(io.NopCloser(bytes.NewReader(raw))); !errors.Is(err, wantErr) {
			t.Fatalf("Restore(%s) = %v; want %v", what, err, wantErr)
		}
		if got := dump(s.View().s); got != want {
			t.Fatalf("Restore(%s) modified the state; want no change", what)
		}
	}

	for n := range raw {
		checkRejected("truncated snapshot", raw[:n], ErrSnapshotInvalid)

		flipped := bytes.Clone(raw)
		flipped[n] ^= 0x20
		wantErr := ErrSnapshotInvalid
		if n == len(snapshotMagic)-1 {
			wantErr = oci.ErrUnsupported
		} else if err := NewMachine().Restore(io.NopCloser(bytes.NewReader(flipped))); errors.Is(err,
			oci.ErrUnsupported) {
			wantErr = oci.ErrUnsupported // the flipped bit produced an unknown field, which implies a newer release
		}
		checkRejected("snapshot with a flipped bit", flipped, wantErr)
	}

	checkRejected("snapshot with trailing data", append(bytes.Clone(raw), 0), ErrSnapshotInvalid)
}

func TestResultRoundTrip(t *testing.T) {
	missing := &MissingError{"app", []oci.Digest{blob("a"), blob("b")}}
	for _, err := range []error{
		nil, missing, oci.ErrNotFound, ErrInUse, ErrChanged, oci.ErrUnsupported, oci.ErrTooLarge, ErrCommandInvalid,
	} {
		r := Result{Index: 7, Err: err}
		got, readErr := UnmarshalResult(r.Marshal())
		if readErr != nil || got.Index != 7 || (got.Err == nil) != (err == nil) {
			t.Errorf("UnmarshalResult(Marshal(%+v)) = %+v, %v; want the same result", r, got, readErr)
			continue
		}

		if err != nil && (got.Err.Error() != err.Error() || failureOf(got.Err) != failureOf(err)) {
			t.Errorf("round trip of error %v = %v; want the same message and failure code", err, got.Err)
		}

		m, ok := errors.AsType[*MissingError](got.Err)
		if errors.Is(err, missing) != ok || ok && !reflect.DeepEqual(m, missing) {
			t.Errorf("round trip of error %v = %v; want the same type and missing blobs", err, got.Err)
		}
	}
}

// A fork that shared a B-tree would clone it concurrently with the original machine.
func TestForkSharesNoTree(t *testing.T) {
	m := NewMachine()
	original := reflect.ValueOf(m.View().s).Elem()
	fork := reflect.ValueOf(m.Fork().View().s).Elem()

	trees := 0
	for field, value := range original.Fields() {
		if !strings.HasPrefix(field.Type.Name(), "tree[") {
			continue
		}
		trees++
		if value.FieldByName("items").Equal(fork.FieldByName(field.Name).FieldByName("items")) {
			t.Errorf("Fork() shares the tree %s; want a copy", field.Name)
		}
	}
	if trees == 0 {
		t.Error("the state has no field of type tree; want at least one")
	}
}
