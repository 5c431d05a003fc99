package hostedmodel

import (
	"errors"
	"os"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	pieceBytes      = 1 << 20
	largeLayerBytes = 2*pieceBytes + 1 // has a piece for each server to damage
	// repairTime is how long servers may take to find and repair damage after a restart.
	repairTime = 20 * time.Second
)

func isFault(s step) bool { return s.verb == "readerrors" || s.verb == "damage" || s.verb == "save" }

// failReads restarts all servers while their disks return read errors for five seconds.
func (w *world) failReads() {
	for _, n := range w.farm.Servers() {
		n.Disk.FailReads(syscall.EIO)
	}
	w.restartServers()
	time.Sleep(5 * time.Second)

	for _, n := range w.farm.Servers() {
		n.Disk.Repair()
	}
	w.awaitRepairs()
}

// damage damages the largest layer of an image, and checks that the farm restores it (property 9). It returns an error
// if the farm does not store the image.
func (w *world) damage(s step, before view) error {
	servers := w.farm.Servers()
	needsBackup := s.has(repair) || len(servers) == 1
	isReplicated := before.stored[s.image] || before.deleted[s.image] && !needsBackup
	if !isReplicated || before.blocked[s.image] {
		return errors.New("the image is not available")
	}

	blobs := w.images[s.image].Blobs()
	layer := blobs[0]
	for _, b := range blobs {
		if b.Size > layer.Size {
			layer = b
		}
	}
	d, err := oci.ParseDigest(layer.Digest.String())
	testfarm.NoError(w.t, err)

	if needsBackup {
		w.export()
	}
	for i, n := range servers {
		off := int64(i) * pieceBytes
		if needsBackup {
			off = 0
		}
		if off < layer.Size && !n.Damage(d, off) {
			w.fatalf("%s has no replica of %s", n.Name(), d)
		}
	}

	if needsBackup {
		testfarm.ImportInto(w.t, w.farm, w.archive, imageapi.Import{Repair: true})
	} else {
		w.restartServers()
		w.awaitRepairs()
	}

	for _, n := range servers {
		if data, err := os.ReadFile(testfarm.BlobFile(n, d)); err != nil || testfarm.Sum256(data) != d {
			w.errorf("property 9: the layer of %s on %s is still damaged or missing (%v)", s.image, n.Name(), err)
		}
	}
	return nil
}

// restartServers restarts all servers together, which makes each of them verify its blobs.
func (w *world) restartServers() {
	servers := w.farm.Servers()
	for _, n := range servers {
		n.Stop()
	}
	for _, n := range servers {
		n.Start()
	}
}

func (w *world) awaitRepairs() {
	time.Sleep(repairTime)
	w.farm.Settle()
	w.farm.SettleCatalog(w.farm.Nodes...)
	w.reportContainers()
}
