package state

import (
	"bytes"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/oci"
)

// record applies an action including its event.
func (s *script) record(a Action) Result {
	s.index++
	entry := Command{s.now, a}.Entry()
	entry.Index = s.index
	return s.Apply(&entry).(Result)
}

func TestEventIsStoredOnlyWithItsChange(t *testing.T) {
	s := newScript(t)
	e := audit.New(t.Context(), audit.Unpin)
	if r := s.record(WithEvent(Unpin{"web"}, e)); r.Err == nil || len(s.View().Events(audit.Filter{})) > 0 {
		t.Fatalf("rejected command = %v, with events %v; want an error and none",
			r.Err, s.View().Events(audit.Filter{}))
	}

	for range 2 { // as after a retry
		s.record(WithEvent(PutPin{Name: "web", Digest: blob("m")}, e))
	}
	if got := s.View().Events(audit.Filter{}); len(got) != 1 || got[0].ID != e.ID || !s.View().Written() {
		t.Errorf("events = %v, Written() = %t; want one event and true", got, s.View().Written())
	}

	e.Result = "failed"
	s.record(PutEvent(e))
	if got := s.View().Events(audit.Filter{}); len(got) != 1 || got[0].Result != "failed" {
		t.Errorf("events after completion = %v; want one event with its result", got)
	}
}

func TestEventsDoNotMarkCatalogAsWritten(t *testing.T) {
	s := newScript(t)
	put := PutEvent(audit.New(t.Context(), audit.CreateToken))
	s.record(put)
	s.record(WithEvent(SetSetting{KeepKeys + "web", []byte("{}")}, audit.New(t.Context(), audit.Keep)))
	if v := s.View(); v.Written() || len(v.Events(audit.Filter{})) != 2 || len(slices.Collect(v.Running())) > 0 {
		t.Errorf("Written() = %t, events = %v; want false, and two events that are not running images",
			v.Written(), v.Events(audit.Filter{}))
	}

	// Earlier releases treat this prefix as expendable, and read a key as an image if it has a valid name or a digest.
	rest, isExpendable := strings.CutPrefix(put.Key, "running/")
	name, _, _ := strings.Cut(rest, " ")
	if _, err := oci.ParseImage(name); !isExpendable || err == nil || strings.Contains(rest, "@") {
		t.Errorf("an earlier release would misread the key %q", put.Key)
	}
}

// If the reply to a pin is lost, the server that reports the failure does not know that the tags have switched.
func TestDeploymentKeepsItsSwitchInEitherOrder(t *testing.T) {
	pinned := audit.New(t.Context(), audit.Warm)
	failed := pinned
	failed.Result = audit.Failed
	pinned.Result = audit.Running
	pinned.Deployment.Switched = start
	pin := WithEvent(PutPin{Name: "web", Digest: blob("m")}, pinned)

	for _, actions := range [][]Action{{pin, PutEvent(failed)}, {PutEvent(failed), pin}} {
		s := newScript(t)
		for _, do := range actions {
			s.record(s.View().Describe(do))
		}
		got := s.View().Events(audit.Filter{})
		if len(got) != 1 || got[0].Result != audit.Degraded || !got[0].Deployment.Switched.Equal(start) {
			t.Errorf("events = %+v; want one degraded deployment that has switched its tags", got)
		}
	}
}

// A server that predates events applies the same log without its extensions.
func TestCopyingAttachedEventsMakesReplicasEqual(t *testing.T) {
	current, old := NewMachine(), NewMachine()
	index := uint64(1)
	apply := func(a Action) {
		index++
		entry := Command{start, a}.Entry()
		entry.Index = index
		current.Apply(&entry)
		old.Apply(&raft.Log{Index: index, Data: entry.Data})
	}

	apply(WithEvent(PutPin{Name: "web", Digest: blob("m")}, audit.New(t.Context(), audit.Pin)))
	if _, ok := old.View().Pin("web"); !ok {
		t.Fatalf("the old server did not apply the command: %v", old.Health())
	}
	for s := range current.View().AttachedEvents() {
		apply(SetSetting{s.Key, s.Value})
	}

	var want, got bytes.Buffer
	_, _ = current.View().WriteTo(&want)
	_, _ = old.View().WriteTo(&got)
	left := slices.Collect(current.View().AttachedEvents())
	if len(left) > 0 || !bytes.Equal(got.Bytes(), want.Bytes()) {
		t.Errorf("%d events remain to be copied, or the snapshots differ", len(left))
	}
}

func TestEventsExpireByAgeAndWithinTheirClass(t *testing.T) {
	s := newScript(t)
	put := func(action audit.Action, age time.Duration, value []byte) string {
		e := audit.New(t.Context(), action)
		e.Time = start.Add(-age)
		key := PutEvent(e).Key
		s.record(SetSetting{key, value})
		return key
	}

	large := make([]byte, maxSettingBytes-100)
	for i := range audit.Push.Class().MaxBytes / maxSettingBytes {
		put(audit.Push, time.Duration(i), large)
	}
	for _, action := range []audit.Action{audit.Delete, audit.Remove, audit.Expire, audit.AddUser, audit.Pin} {
		put(action, audit.MaxAge, large)
	}
	want := []string{put(audit.Push, time.Hour, large), put(audit.AddUser, audit.MaxAge+1, large)}

	var got []string
	for e := range s.View().ExpiredEvents(start) {
		got = append(got, e.Key)
	}
	if !slices.Equal(got, want) {
		t.Errorf("ExpiredEvents() = %q; want %q", got, want)
	}
}

// BenchmarkEvents queries 100,000 events, and reports the memory that they use.
func BenchmarkEvents(b *testing.B) {
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)

	s := newScript(b)
	ctx := audit.WithActor(b.Context(), audit.Actor{User: "ci-builder", Host: "server-1"})
	repo := oci.Repository{Upstream: "farm.internal", Path: "team/service"}
	for i := range 100_000 {
		tag := fmt.Sprint("build-", i)
		s.record(PutEvent(audit.New(ctx, audit.Push, oci.Image{Repository: repo, Tag: tag, Digest: blob(tag)})))
	}
	runtime.GC()
	runtime.ReadMemStats(&after)
	if expired := slices.Collect(s.View().ExpiredEvents(time.Now())); len(expired) > 0 {
		b.Fatalf("%d of 100,000 pushes do not fit", len(expired))
	}

	for name, f := range map[string]audit.Filter{
		"newest":     {Limit: 100},
		"one digest": {Limit: 100, Image: oci.Image{Digest: blob("build-0")}},
		"decode all": {},
	} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				s.View().Events(f)
			}
			b.ReportMetric(float64(after.HeapAlloc-before.HeapAlloc)/(1<<20), "MiB")
		})
	}
}
