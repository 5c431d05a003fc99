//go:build system

package procfarm_test

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/process"
)

var busyTime = flag.Duration("busy", 0, "duration of the CPU overload test (0 skips the test)")

// A farm must keep its catalog leader and all of its members while the CPUs are overloaded. This test runs only with
// the -busy flag, because it would starve other tests of CPU time.
func TestSystemFarmKeepsLeaderAndMembersUnderCPULoad(t *testing.T) {
	if *busyTime == 0 {
		t.Skip("skipping CPU overload test; enable it with -busy 5m")
	}

	h, f, _ := start(t, 4, 33, 1, 0)
	term := awaitVoters(t, f)
	dir := t.TempDir()

	busy, cancel := context.WithTimeout(t.Context(), *busyTime)
	defer cancel()
	for range 20 * runtime.NumCPU() {
		p, err := process.Start(exec.CommandContext(busy, "sh", "-c", "while :; do :; done"), "CPU load generator",
			filepath.Join(dir, "busy"))
		if err != nil {
			t.Fatal(err)
		}
		defer p.Kill()
	}

	var rounds atomic.Uint64
	var clients sync.WaitGroup
	for i, n := range f.Nodes {
		clients.Go(func() {
			for ctx, other := t.Context(), f.Nodes[(i+1)%len(f.Nodes)]; busy.Err() == nil; {
				round := rounds.Add(1)
				tag := fmt.Sprint("t", round)

				pushed, err := images.Random(dir, 2*round, 600<<10)
				public, err2 := images.Random(dir, 2*round+1, 600<<10)
				if err = errors.Join(err, err2); err == nil {
					err = errors.Join(
						images.Push(ctx, pushed, n.Registry, hostedRepo, tag, images.Auth{}),
						pullOnce(ctx, other, hostedRepo, tag, pushed),
						public.AddTo(h, repo, tag), pullOnce(ctx, n, repo, tag, public),
						pullOnce(ctx, other, repo, tag, public),
					)
				}
				if err != nil {
					t.Error(err)
				}
			}
		})
	}
	clients.Wait()

	elections := awaitVoters(t, f) - term
	dead := 0
	for _, n := range f.Nodes {
		log, err := os.ReadFile(n.Log)
		if err != nil {
			t.Fatal(err)
		}
		dead += bytes.Count(log, []byte("member gone")) + bytes.Count(log, []byte("node lost"))
	}

	t.Logf("%d pushes, %d pulls, %d leader elections, %d members declared dead",
		rounds.Load(), 3*rounds.Load(), elections, dead)
	if elections > 0 || dead > 0 {
		t.Errorf("CPU overload caused %d leader elections and %d dead member reports; want none", elections, dead)
	}
}
