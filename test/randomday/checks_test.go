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

// A holder is a node with an undamaged file of a blob. If the node loses the blob and fetches it again, it is another
// holder.
type holder struct {
	*testfarm.Node
	written time.Time // of the file, by the real clock
}

// holders returns the holders of each blob, by digest. It also checks that no node stores wrong bytes, unless a fault
// has put them there (P2).
func (d *day) holders() map[string][]holder {
	holders := map[string][]holder{}
	for _, n := range d.Nodes {
		for _, path := range d.blobFiles(n) {
			content, err := os.ReadFile(path)
			info, statErr := os.Stat(path)
			if err != nil || statErr != nil {
				continue // evicted meanwhile
			}
			name := "sha256:" + filepath.Base(path)
			if d.hasDigest(content, name) {
				holders[name] = append(holders[name], holder{n, info.ModTime()})
			} else if !d.rotten[oci.FromBytes(oci.SHA256, content)] {
				d.violate("P2", "%s stores wrong bytes as %.19s", n.Name(), name)
			}
		}
	}
	return holders
}

// hasDigest reports whether content has that digest. It hashes each blob once, and compares further copies with the
// first, which is much faster.
func (d *day) hasDigest(content []byte, digest string) bool {
	if right, ok := d.verified[digest]; ok {
		return bytes.Equal(content, right)
	}
	if oci.FromBytes(oci.SHA256, content).String() != digest {
		return false
	}
	d.verified[digest] = content
	return true
}

// socketBuffers are the bytes that the upstream can send to a host after that was disconnected.
const socketBuffers = 512 << 10

// sentBytes returns how many bytes the registries have sent of each blob, by digest.
func (d *day) sentBytes() map[string]int64 {
	sent := map[string]int64{}
	for _, u := range d.registries {
		for digest, stats := range u.Stats().Blobs {
			sent[digest] += stats.Bytes
		}
	}
	return sent
}

// checkOnce compares the bytes that the upstream has sent during an episode with what P1 and its exceptions allow.
//
// A blob that a healthy host holds throughout is fetched again only by hosts that are offline or degraded. Any other
// blob is fetched once, and each fault may double that: it takes the only copy with it, or divides the farm, or
// discredits an owner. Busy disks do none of that.
func (d *day) checkOnce(e *episode) {
	sentAfter := d.sentBytes()
	holdersBefore := d.lastHolders
	holdersAfter := d.holders()
	d.lastHolders = holdersAfter
	lostInFlight := e.count(offline, cutOff, outage) * socketBuffers
	for _, image := range d.upstream {
		for _, b := range image.Blobs() {
			digest := b.Digest.String()
			holdsThroughout := func(h holder) bool {
				return slices.Contains(holdersAfter[digest], h) && !e.hits(h.Node, down, offline, degraded)
			}
			allowed := int64(1) << len(e.faults)
			if e.count(busy) > 0 && image == e.image {
				allowed = 1
			}
			if slices.ContainsFunc(holdersBefore[digest], holdsThroughout) {
				allowed = e.count(offline, degraded)
			}
			if sent := sentAfter[digest] - e.sentBefore[digest]; sent > allowed*b.Size+lostInFlight {
				d.violate("P1", "the upstream sent %.2f copies of %.19s (%d bytes, %d holders before); want at most %d",
					float64(sent)/float64(b.Size), digest, b.Size, len(holdersBefore[digest]), allowed)
			}
		}
	}
}

// checkDurability pulls every acknowledged push on a new host (P5). The agents are stopped first, so that their caches
// cannot hide the loss of replicas.
func (d *day) checkDurability() {
	var stopping sync.WaitGroup
	for _, n := range d.Agents() {
		stopping.Go(n.Stop)
		d.Remove(n)
	}
	stopping.Wait()
	fresh := d.AddAgent(d.second.Mirror)
	d.note("%s replaces all agents, and pulls what was pushed", fresh.Name())
	d.awaitRecovery()
	for _, image := range d.pushes {
		if err := d.pull(fresh, hostedRepo, image); err != nil {
			d.violate("P5", "an acknowledged push is lost: %v", err)
		}
	}
}

// checkHistories reads both tags on every host once more, and checks that each tag has behaved like a single register
// (P7).
func (d *day) checkHistories() {
	calm := &episode{serversAreWell: true}
	for _, n := range d.Nodes {
		for _, repo := range []string{hostedRepo, pinnedRepo} {
			if r, _ := d.resolve(n, repo); r.Status != http.StatusOK {
				d.violate("P7", "the tag of %s on %s = %d, %v in a healthy farm; want 200",
					repo, n.Name(), r.Status, r.Err)
			}
		}
		d.readHostedTag(calm, n)
		d.readPinnedTag(calm, n)
	}
	for name, h := range map[string]*history{"hosted tag": &d.hosted, "pinned tag": &d.pinned} {
		if culprit, found := h.firstImpossibleRead(); found {
			d.violate("P7", "the %s is not linearizable: %v", name, culprit)
		}
	}
}

// A history records the reads and writes of one tag as its clients saw them.
type history struct {
	clock atomic.Int64 // orders calls and returns, of which many have the same virtual time

	mu         sync.Mutex
	operations []porcupine.Operation // in the order in which they ended
}

// An access is the input of an operation.
type access struct {
	host    string
	isWrite bool
	digest  string // "" for a tag that does not exist
	ended   time.Time
}

func (a access) String() string {
	return fmt.Sprintf("%s read %.19q at %s", a.host, a.digest, a.ended.Format("15:04:05.000"))
}

// write records a write. One that was not acknowledged may take effect at any later time.
func (h *history) write(host, digest string, do func() (acknowledged bool)) {
	call, returned := h.clock.Add(1), int64(math.MaxInt64)
	if do() {
		returned = h.clock.Add(1)
	}
	h.add(porcupine.Operation{Input: access{host, true, digest, time.Now()}, Call: call, Return: returned})
}

// read records a read if its result has to be up to date.
func (h *history) read(host string, do func() (digest string, counts bool)) {
	call := h.clock.Add(1)
	if digest, counts := do(); counts {
		h.add(porcupine.Operation{Input: access{host, false, digest, time.Now()}, Call: call, Return: h.clock.Add(1)})
	}
}

func (h *history) add(o porcupine.Operation) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.operations = append(h.operations, o)
}

// dropUnseenWrites removes the unacknowledged writes whose value no read has returned. They can always be ordered last,
// so the verdict stays the same, but each of them doubles the checker's search.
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

// dropEnclosingReads removes each read during which another one has begun, ended and returned the same. Both can take
// effect at the same instant, so the verdict stays the same.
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

// firstImpossibleRead returns the first read that no order of the writes explains together with the reads before it.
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
	panic("a history is not linearizable, but all its prefixes are")
}

// checkNoAlarms checks that each alarm has ended with its cause, except those about hosts that are gone.
func (d *day) checkNoAlarms() {
	time.Sleep(10 * time.Minute)
	s, err := d.Nodes[0].Admin().Status(d.t.Context(), adminapi.MaxQueryTimeout)
	if err != nil {
		d.t.Fatal(err)
	}
	for _, w := range s.Warnings {
		isGone := w.Kind == adminapi.WarnUnreachable && strings.HasPrefix(w.Text, "is gone")
		if w.Degrades && !isGone {
			d.violate("status", "ten minutes after the last fault: %s", w)
		}
	}
}
