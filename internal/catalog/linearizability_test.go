package catalog

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
)

// registerInput is an operation on a tag, pin or setting. The linearizability checker models each key as a register.
type registerInput struct {
	kind  string // "put", "delete", "swap" or "read"
	key   string
	value string
	was   string // for swaps, the expected previous value; swaps never write the same value twice
}

type registerOutput struct {
	value   string // the value that was read, or "" if the key is unset
	absent  bool   // a delete found no value, or a swap found a different index
	unknown bool   // the write may have been applied, or may be applied later
}

var register = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[string][]porcupine.Operation{}
		for _, o := range history {
			key := o.Input.(registerInput).key
			byKey[key] = append(byKey[key], o)
		}

		var parts [][]porcupine.Operation
		for _, part := range byKey {
			parts = append(parts, part)
		}
		return parts
	},
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		in, out := input.(registerInput), output.(registerOutput)
		switch in.kind {
		case "put":
			return true, in.value
		case "delete":
			return out.unknown || out.absent == (state == ""), ""
		case "swap":
			if state != in.was {
				return out.unknown || out.absent, state
			}
			return out.unknown || !out.absent, in.value
		}
		return out.value == state, state
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%v -> %v", input, output) },
}

// A history records the operations that clients observed. Its logical clock advances on every call and every return,
// so all timestamps are distinct.
type history struct {
	clock atomic.Int64
	mu    sync.Mutex
	done  []porcupine.Operation
}

// run performs an operation and records it, unless it definitely failed. A write with an unknown outcome may take
// effect at any later time, so it is recorded as never returning.
func (h *history) run(client int, in registerInput, do func() (registerOutput, error)) {
	call := h.clock.Add(1)
	out, err := do()
	at := h.clock.Add(1)
	switch {
	case errors.Is(err, ErrUncertain) && in.kind != "read":
		out.unknown = true
		at = 1 << 62
	case err != nil:
		return
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	h.done = append(h.done, porcupine.Operation{ClientId: client, Input: in, Call: call, Output: out, Return: at})
}

// manifestDigest returns the digest of the i-th test manifest.
func manifestDigest(i int) oci.Digest {
	return oci.FromBytes(oci.SHA256, fmt.Appendf(nil, "manifest %d", i))
}

const manifestCount = 40

// client sends random operations on tags, pins and settings to one node until ctx is done, even across node restarts.
func (h *history) client(ctx context.Context, number int, f *fakeNode, random *rand.Rand, stale bool) {
	for ctx.Err() == nil {
		time.Sleep(time.Duration(random.IntN(250)) * time.Millisecond)
		c := f.runningCatalog()
		if c == nil {
			continue
		}

		key := fmt.Sprintf("%s%d", []string{"tag", "tag", "pin", "set"}[random.IntN(4)], random.IntN(2))
		in := registerInput{
			kind: []string{"put", "put", "delete", "read", "read", "read", "read"}[random.IntN(7)],
			key:  key,
		}
		if key[:3] == "set" && in.kind != "read" {
			h.swap(number, c, in, random)
			continue
		}

		if in.kind == "put" {
			in.value = manifestDigest(random.IntN(manifestCount)).String()
		}
		h.run(number, in, func() (registerOutput, error) {
			if in.kind == "read" {
				return readRegister(c, key, stale)
			}
			return writeRegister(c, in)
		})
	}
}

// swap reads a setting, and then uses compare-and-swap to delete it or set it to a unique value.
func (h *history) swap(number int, c *Catalog, in registerInput, random *rand.Rand) {
	value, index, err := c.SettingAt(context.Background(), in.key, random.IntN(2) == 0)
	if err != nil {
		return
	}

	if in.was = string(value); in.kind == "put" {
		in.value = fmt.Sprint(number, " ", random.Uint64())
	}
	in.kind = "swap"

	time.Sleep(time.Duration(random.IntN(50)) * time.Millisecond)
	h.run(number, in, func() (registerOutput, error) {
		result, err := c.Apply(context.Background(), "",
			SwapSetting{Key: in.key, Value: []byte(in.value), IfIndex: index})
		if errors.Is(result.Err, ErrChanged) {
			return registerOutput{absent: true}, err
		}
		return registerOutput{}, errors.Join(err, result.Err)
	})
}

func readRegister(c *Catalog, key string, stale bool) (registerOutput, error) {
	switch key[:3] {
	case "set":
		value, _, err := c.SettingAt(context.Background(), key, stale)
		return registerOutput{value: string(value)}, err
	case "pin":
		if key == "pin0" && !stale { // the voters can serve the plan without a leader
			plan, err := c.Plan(context.Background(), nil)
			var pinned oci.Digest
			if i := slices.IndexFunc(plan.Pins, func(p Pin) bool { return p.Name == key }); i >= 0 {
				pinned = plan.Pins[i].Digest
			}
			return registerOutput{value: pinned.String()}, err
		}
		p, _, err := c.Pin(context.Background(), key, stale)
		return registerOutput{value: p.Digest.String()}, err
	}
	tag, _, err := c.Tag(context.Background(), "r", key, stale)
	return registerOutput{value: tag.Digest.String()}, err
}

func writeRegister(c *Catalog, in registerInput) (registerOutput, error) {
	var do Action
	pin := in.key[:3] == "pin"
	switch {
	case in.kind == "put" && pin:
		do = PutPin{Name: in.key, Digest: oci.MustDigest(in.value)}
	case in.kind == "put":
		do = PutTag{Repository: "r", Tag: in.key, Digest: oci.MustDigest(in.value)}
	case pin:
		do = state.Unpin{Name: in.key}
	default:
		do = DeleteTag{Repository: "r", Tag: in.key}
	}

	result, err := c.Apply(context.Background(), "", do)
	if errors.Is(result.Err, oci.ErrNotFound) && in.kind == "delete" {
		return registerOutput{absent: true}, err
	}
	return registerOutput{}, errors.Join(err, result.Err)
}

// injectFaults causes random partitions, crashes and disk delays until ctx is done. A partition may remain when it
// returns.
func (n *fakeNetwork) injectFaults(ctx context.Context, all []*fakeNode) {
	for ctx.Err() == nil {
		f := all[n.intn(len(all))]
		if leader := n.nodes[n.leaderStatus().Leader]; leader != nil && n.intn(2) == 0 {
			f = leader
		}

		duration := time.Duration(200+n.intn(3500)) * time.Millisecond
		switch n.intn(5) {
		case 0:
			n.splitAtRandom()
		case 1: // isolate one node, which its clients can still reach
			var others []string
			for _, o := range all {
				if o != f {
					others = append(others, o.id)
				}
			}
			n.split([]string{f.id}, others)
		case 2:
			f.crash()
			if n.intn(4) == 0 {
				duration = 9 * time.Second // long enough for the voter to be replaced
			}
			time.Sleep(duration)
			f.start()
		case 3:
			n.slowDisk(f.id, time.Duration(20+n.intn(1500))*time.Millisecond)
		case 4:
			n.heal()
		}

		time.Sleep(duration)
		n.slowDisk(f.id, 0)
		if n.intn(3) > 0 {
			n.heal()
		}
	}
}

func (n *fakeNetwork) slowDisk(id string, d time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.diskDelay[id] = d
}

// recordHistory runs clients against five voters and one non-voter while injecting faults, and returns the history.
func recordHistory(t *testing.T, seed uint64, stale bool) *history {
	h := &history{}
	withNetwork(t, seed, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(6)
		for _, f := range all {
			// Give each node different timeouts, because correctness must not depend on equal clock rates.
			f.raftTimeout = time.Duration(400+n.intn(2200)) * time.Millisecond
			f.start()
		}
		n.waitForVoters(60*time.Second, 5)

		for i := range manifestCount {
			r, err := all[0].catalog.Apply(t.Context(), "", PutManifest{
				Repository: "r",
				Descriptor: oci.Descriptor{MediaType: "m", Digest: manifestDigest(i), Size: 1},
			})
			if err != nil || r.Err != nil {
				t.Fatalf("Apply(PutManifest) = %v, %v; want no errors", r.Err, err)
			}
		}

		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		var wg sync.WaitGroup
		for i := range 2 * len(all) {
			random := rand.New(rand.NewPCG(seed, uint64(i)+2))
			wg.Go(func() { h.client(ctx, i, all[i%len(all)], random, stale) })
		}

		n.injectFaults(ctx, all)
		wg.Wait()

		n.heal()
		n.waitForVoters(90*time.Second, 5)
	})
	return h
}

// Operations on tags, pins and settings are linearizable despite partitions, crashes and slow disks (P7).
func TestLinearizabilityUnderFaults(t *testing.T) {
	var histories, operations, valuesRead atomic.Int64
	t.Cleanup(func() {
		t.Logf("checked %d operations", operations.Load())
		// Faults can prevent all progress for one seed, so check only the total of several histories.
		if histories.Load() > 1 && valuesRead.Load() == 0 {
			t.Error("no read returned a written value; want at least 1")
		}
	})

	eachSeed(t, 40, func(t *testing.T, seed uint64) {
		h := recordHistory(t, seed, false)
		histories.Add(1)
		operations.Add(int64(len(h.done)))
		for _, o := range h.done {
			if o.Output.(registerOutput).value != "" {
				valuesRead.Add(1)
			}
		}

		// The checker runs in real time. If it times out, the history is unverified and the test fails.
		if got := porcupine.CheckOperationsTimeout(register, h.done, time.Minute); got != porcupine.Ok {
			t.Errorf("linearizability check of %d operations = %v; want %v", len(h.done), got, porcupine.Ok)
		}
	})
}

func TestLinearizabilityCheckFindsStaleReads(t *testing.T) {
	t.Parallel()
	for seed := range uint64(10) {
		h := recordHistory(t, seed, true)
		if porcupine.CheckOperationsTimeout(register, h.done, time.Minute) == porcupine.Illegal {
			return
		}
	}
	t.Error("the checker rejected none of 10 histories with stale reads; want at least one rejected")
}
