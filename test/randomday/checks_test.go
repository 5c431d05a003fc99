package randomday

import (
	"bytes"
	"fmt"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A holder is a node that stores an intact copy of a blob. A node that loses the blob and downloads it again counts as
// a different holder.
type holder struct {
	*testfarm.Node
	written time.Time // file modification time, in real rather than virtual time
}

// holders returns the nodes that hold each blob, keyed by digest. It also checks that no node stores corrupt data,
// except for files that the test corrupted deliberately (P2).
func (d *day) holders() map[string][]holder {
	holders := map[string][]holder{}
	for _, n := range d.Nodes {
		for _, path := range d.blobFiles(n) {
			content, err := os.ReadFile(path)
			info, statErr := os.Stat(path)
			if err != nil || statErr != nil {
				continue // the blob was evicted after it was listed
			}

			name := "sha256:" + filepath.Base(path)
			if d.hasDigest(content, name) {
				holders[name] = append(holders[name], holder{n, info.ModTime()})
			} else if !d.corruptFiles[oci.FromBytes(oci.SHA256, content)] {
				d.violate("P2", "node %s stores corrupt data for blob %.19s", n.Name(), name)
			}
		}
	}
	return holders
}

// hasDigest reports whether content matches digest. For speed, it hashes only until it finds a valid copy of the blob,
// and compares later copies with that copy.
func (d *day) hasDigest(content []byte, digest string) bool {
	if want, ok := d.verified[digest]; ok {
		return bytes.Equal(content, want)
	}
	if oci.FromBytes(oci.SHA256, content).String() != digest {
		return false
	}
	d.verified[digest] = content
	return true
}

// socketBuffers is the number of bytes that the upstream can still write to a host that has been disconnected.
const socketBuffers = 512 << 10

// sentBytes returns the total number of bytes that the upstream registries have sent for each blob, keyed by digest.
func (d *day) sentBytes() map[string]int64 {
	sent := map[string]int64{}
	for _, u := range d.registries {
		for digest, stats := range u.Stats().Blobs {
			sent[digest] += stats.Bytes
		}
	}
	return sent
}

// checkUpstreamBytes checks that the upstream did not send too many copies of any blob during one round of faults (P1).
//
// If a healthy host holds a blob for the whole episode, only offline or degraded hosts may download it again. Any other
// blob may be downloaded once. Each fault doubles that limit, because it can destroy the only copy, partition the farm
// or make nodes distrust the blob's owner. Busy disks have none of these effects.
func (d *day) checkUpstreamBytes(e *episode) {
	sentAfter := d.sentBytes()
	holdersBefore := d.lastHolders
	holdersAfter := d.holders()
	d.lastHolders = holdersAfter

	lostInFlight := e.count(offline, uplinkFailure, outage) * socketBuffers
	for _, image := range d.upstream {
		for _, b := range image.Blobs() {
			digest := b.Digest.String()
			holdsThroughout := func(h holder) bool {
				return slices.Contains(holdersAfter[digest], h) && !e.affects(h.Node, down, offline, degraded)
			}

			allowed := int64(1) << len(e.faults)
			if e.count(busy) > 0 && image == e.image {
				allowed = 1
			}
			if slices.ContainsFunc(holdersBefore[digest], holdsThroughout) {
				allowed = e.count(offline, degraded)
			}

			if sent := sentAfter[digest] - e.sentBefore[digest]; sent > allowed*b.Size+lostInFlight {
				d.violate("P1", "upstream sent %.2f copies of %.19s (%d bytes, cached on %d nodes); want at most %d",
					float64(sent)/float64(b.Size), digest, b.Size, len(holdersBefore[digest]), allowed)
			}
		}
	}
}

// checkDurability checks that a new host can pull every image whose push was acknowledged (P5). It stops the agents
// first, so that their caches cannot hide the loss of replicas.
func (d *day) checkDurability() {
	var stopping sync.WaitGroup
	for _, n := range d.Agents() {
		stopping.Go(n.Stop)
		d.Remove(n)
	}
	stopping.Wait()

	fresh := d.AddAgent(d.secondUpstream.Mirror)
	d.note("all agents are removed; new agent %s pulls the pushed images", fresh.Name())
	d.awaitRecovery()

	for _, image := range d.pushes {
		if err := d.pull(fresh, hostedRepo, image); err != nil {
			d.violate("P5", "cannot pull an image whose push was acknowledged: %v", err)
		}
	}
}

// checkHistories checks that all reads and writes of the hosted tag and the pinned tag were linearizable (P7). It first
// adds a final read of both tags on every host.
func (d *day) checkHistories() {
	noFaults := &episode{serversHealthy: true}
	for _, n := range d.Nodes {
		for _, repo := range []string{hostedRepo, pinnedRepo} {
			if r, _ := d.resolve(n, repo); r.Status != http.StatusOK {
				d.violate("P7", "HEAD manifest of %s on %s after recovery = %d, %v; want 200",
					repo, n.Name(), r.Status, r.Err)
			}
		}
		d.readHostedTag(noFaults, n)
		d.readPinnedTag(noFaults, n)
	}

	for name, h := range map[string]*history{"hosted tag": &d.hosted, "pinned tag": &d.pinned} {
		if culprit, found := h.firstImpossibleRead(); found {
			d.violate("P7", "history of the %s is not linearizable: %v", name, culprit)
		}
	}
}

// A history records the reads and writes of one tag as its clients saw them.
type history struct {
	clock atomic.Int64 // logical clock that orders events with the same virtual time

	mu         sync.Mutex
	operations []porcupine.Operation // in order of completion
}

// An access describes one read or write of a tag. It is the Input of a porcupine.Operation.
type access struct {
	host      string
	isWrite   bool
	digest    string // "" for a tag that does not exist
	completed time.Time
}

func (a access) String() string {
	return fmt.Sprintf("%s read %.19q at %s", a.host, a.digest, a.completed.Format("15:04:05.000"))
}

// write calls do and records it as a write. An unacknowledged write may take effect at any later time.
func (h *history) write(host, digest string, do func() (acknowledged bool)) {
	call := h.clock.Add(1)
	returned := int64(math.MaxInt64)
	if do() {
		returned = h.clock.Add(1)
	}
	h.add(porcupine.Operation{Input: access{host, true, digest, time.Now()}, Call: call, Return: returned})
}

// read calls do to resolve the tag, and records the result unless do reports that it is allowed to be stale.
func (h *history) read(host string, do func() (digest string, mustBeCurrent bool)) {
	call := h.clock.Add(1)
	if digest, mustBeCurrent := do(); mustBeCurrent {
		h.add(porcupine.Operation{Input: access{host, false, digest, time.Now()}, Call: call, Return: h.clock.Add(1)})
	}
}

func (h *history) add(o porcupine.Operation) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.operations = append(h.operations, o)
}

// dropUnseenWrites removes unacknowledged writes that no read observed. Each such write doubles the linearizability
// checker's search space, but cannot affect the result because it can always be ordered last.
func (h *history) dropUnseenWrites() {
	seen := map[string]bool{}
	for _, o := range h.operations {
		if a := o.Input.(access); !a.isWrite {
			seen[a.digest] = true
		}
	}

	h.operations = slices.DeleteFunc(h.operations, func(o porcupine.Operation) bool {
		return o.Return == math.MaxInt64 && !seen[o.Input.(access).digest]
	})
}

// dropEnclosingReads removes each read whose time span contains another read of the same value. Both reads can take
// effect at the same instant, so removing the outer read does not affect linearizability.
func (h *history) dropEnclosingReads() {
	all := slices.Clone(h.operations)
	h.operations = slices.DeleteFunc(h.operations, func(outer porcupine.Operation) bool {
		return slices.ContainsFunc(all, func(inner porcupine.Operation) bool {
			a, b := outer.Input.(access), inner.Input.(access)
			areEqualReads := !a.isWrite && !b.isWrite && a.digest == b.digest
			return areEqualReads && outer.Call < inner.Call && inner.Return < outer.Return
		})
	})
}

// firstImpossibleRead returns the first read that makes the history non-linearizable, and reports whether there is one.
func (h *history) firstImpossibleRead() (access, bool) {
	register := porcupine.Model{
		Init: func() any { return "" },
		Step: func(state, input, _ any) (bool, any) {
			a := input.(access)
			return a.isWrite || a.digest == state, a.digest
		},
	}

	h.dropUnseenWrites()
	h.dropEnclosingReads()
	if porcupine.CheckOperations(register, h.operations) {
		return access{}, false
	}

	isWrite := func(o porcupine.Operation) bool { return o.Input.(access).isWrite }
	explained := slices.DeleteFunc(slices.Clone(h.operations), func(o porcupine.Operation) bool { return !isWrite(o) })
	for _, read := range slices.DeleteFunc(slices.Clone(h.operations), isWrite) {
		explained = append(explained, read)
		if !porcupine.CheckOperations(register, explained) {
			return read.Input.(access), true
		}
	}
	panic("history is not linearizable, but no offending read was found")
}

// checkNoWarnings checks that the farm no longer reports itself as degraded ten minutes after the last fault. It
// ignores warnings about hosts that have left the farm.
func (d *day) checkNoWarnings() {
	time.Sleep(10 * time.Minute)
	s, err := d.Nodes[0].Admin().Status(d.t.Context(), adminapi.MaxQueryTimeout)
	if err != nil {
		d.t.Fatal(err)
	}

	for _, w := range s.Warnings {
		isGone := w.Kind == adminapi.WarnUnreachable && strings.HasPrefix(w.Text, "is gone")
		if w.Degrades && !isGone {
			d.violate("status", "warning is still active 10 minutes after the last fault: %s", w)
		}
	}
}
