package state

import (
	"bytes"
	"fmt"
	"io"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testsize"
)

// largeLog yields the commands that populate a large catalog. Each tag has its own manifest, config and layer, plus
// two layers that are shared by all tags in the repository.
func largeLog(repositories, tags int) func(yield func(*raft.Log) bool) {
	return func(yield func(*raft.Log) bool) {
		index := uint64(0)
		do := func(a Action) bool {
			index++
			c := Command{start.Add(time.Duration(index) * time.Millisecond), a}
			return yield(&raft.Log{Index: index, Term: 1, Type: raft.LogCommand, Data: c.Marshal()})
		}

		for r := range repositories {
			repository := fmt.Sprintf("team-%d/service-%d", r%100, r)
			shared := []oci.Digest{blob(fmt.Sprint("base", r%50)), blob(fmt.Sprint("runtime", r))}
			for _, d := range shared {
				if !do(AddRepoLink{repository, d, 50 << 20}) {
					return
				}
			}

			for i := range tags {
				name := fmt.Sprint(r, "/", i)
				put := image(repository, name, append(shared, blob("config"+name), blob("layer"+name))...)
				put.Tags = []string{fmt.Sprintf("v1.%d.0", i)}
				for _, a := range []Action{
					AddRepoLink{repository, put.Blobs[2], 2000}, AddRepoLink{repository, put.Blobs[3], 5 << 20}, put,
				} {
					if !do(a) {
						return
					}
				}
			}
		}
	}
}

// applyInBatches applies a log in batches as raft does.
func applyInBatches(m *Machine, log func(yield func(*raft.Log) bool)) {
	var batch []*raft.Log
	for entry := range log {
		if batch = append(batch, entry); len(batch) == 64 {
			m.ApplyBatch(batch)
			batch = batch[:0]
		}
	}
	m.ApplyBatch(batch)
}

func heapBytes() int64 {
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestLargeCatalogStaysWithinMemoryAndTimeLimits(t *testing.T) {
	const tags = 10
	repositories := testsize.Pick(400, 2000)

	before := heapBytes()
	m := NewMachine()
	began := cpuTime(t)
	applyInBatches(m, largeLog(repositories, tags))
	applied := cpuTime(t) - began
	heapUsed := heapBytes() - before

	for _, r := range []int{0, repositories - 1} {
		if got := m.View().Tags(fmt.Sprintf("team-%d/service-%d", r%100, r), "", 100); len(got) != tags {
			t.Fatalf("repository %d has %d tags; want %d", r, len(got), tags)
		}
	}

	began = cpuTime(t)
	raw := snapshotOf(t, m)
	written := cpuTime(t) - began

	began = cpuTime(t)
	other := NewMachine()
	if err := other.Restore(io.NopCloser(bytes.NewReader(raw))); err != nil {
		t.Fatal(err)
	}
	read := cpuTime(t) - began

	t.Logf("%d commands applied in %v; %d MiB of heap; snapshot of %d MiB written in %v, restored in %v",
		m.View().Index(), applied, heapUsed>>20, len(raw)>>20, written, read)
	if perTag := int(heapUsed) / (repositories * tags); perTag > 1500 {
		t.Errorf("heap usage per tag, including its manifest and blobs = %d bytes; want at most 1500", perTag)
	}
	if read > 5*applied { // restoring normally takes half as long, so this catches superlinear behavior
		t.Errorf("Restore() took %v; want at most 5 times the %v that applying the commands took",
			read, applied)
	}
	runtime.KeepAlive(m)
}

func BenchmarkApply(b *testing.B) {
	m := NewMachine()
	applyInBatches(m, largeLog(1000, 10))

	for _, batch := range []int{1, 64} {
		b.Run(fmt.Sprintf("PutTag/batch=%d", batch), func(b *testing.B) {
			index := m.View().Index()
			entries := make([]*raft.Log, batch)
			for b.Loop() {
				for i := range entries {
					index++
					r := int(index*7919) % 1000
					a := PutTag{
						fmt.Sprintf("team-%d/service-%d", r%100, r), fmt.Sprint("t", index%100),
						blob(fmt.Sprint(r, "/", index%10)),
					}
					entries[i] = &raft.Log{Index: index, Data: Command{start, a}.Marshal()}
				}
				m.ApplyBatch(entries)
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*batch), "ns/command")
		})
	}
}

func BenchmarkTag(b *testing.B) {
	m := NewMachine()
	applyInBatches(m, largeLog(1000, 10))
	for i := 0; b.Loop(); i++ {
		if _, ok := m.View().Tag("team-7/service-507", "v1.3.0"); !ok {
			b.Fatal("Tag() did not find team-7/service-507:v1.3.0")
		}
	}
}

// cpuTime returns the processor time that this process has used. Unlike wall time, it does not grow on a busy machine.
func cpuTime(t *testing.T) time.Duration {
	t.Helper()
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		t.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
