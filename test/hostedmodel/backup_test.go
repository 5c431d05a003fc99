package hostedmodel

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/admin/backupdir"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// keepBackups is small, so that stories delete old backups.
const keepBackups = 2

// backups holds the state of the steps "save" and "recover".
type backups struct {
	dir    string
	random *rand.Rand
}

// addBackups inserts two backups and a recovery. It has its own random numbers, which leaves the other steps unchanged.
func (a *author) addBackups(seed uint64) {
	random := rand.New(rand.NewPCG(seed, 1))
	for _, verb := range []string{"save", "save", "recover"} {
		a.story = slices.Insert(a.story, 2+random.IntN(len(a.story)-1), step{verb: verb})
	}
}

// asRestore returns the step whose properties apply to s.
func asRestore(s step) step {
	if s.verb == "recover" {
		s.verb = "restore"
	}
	return s
}

// withBackups calls use with the story's backup directory.
func (w *world) withBackups(use func(*backupdir.Dir)) {
	if w.backups.dir == "" {
		w.backups = backups{w.t.TempDir(), rand.New(rand.NewPCG(w.seed, 2))}
	}
	d, err := backupdir.Create(w.t.Context(), w.backups.dir, func(string) {})
	testfarm.NoError(w.t, err)
	use(d)
	testfarm.NoError(w.t, d.Close())
}

// interrupted returns a client whose next transfer ends at a random point, after calling fault.
func (w *world) interrupted(fault func()) faultyClient {
	return faultyClient{w.server.Admin(), w.backups.random.Int64N(1 << (9 + w.backups.random.IntN(8))), fault}
}

// save makes a backup, after an attempt during which a random server crashes and the transfer ends.
func (w *world) save() {
	w.withBackups(func(d *backupdir.Dir) {
		victim := w.farm.Servers()[w.backups.random.IntN(w.servers)]
		hasCrashed := false
		_, err := d.BackUp(w.t.Context(), w.interrupted(func() {
			w.farm.Kill(victim)
			hasCrashed = true
		}), keepBackups)
		if hasCrashed != (err != nil) {
			w.fatalf("backup = %v, interrupted: %t; want an error only if it is interrupted", err, hasCrashed)
		}
		w.checkBackups(d)

		if hasCrashed {
			victim.Start() // the next backup must wait for the quorum
		}
		saved, err := d.BackUp(w.t.Context(), w.server.Admin(), keepBackups)
		if err != nil || len(saved.Missing) > 0 {
			w.fatalf("backup = %+v, %v; want a complete backup", saved, err)
		}
		w.checkBackups(d)
	})
	w.awaitRepairs()
}

func (w *world) checkBackups(d *backupdir.Dir) {
	numbers, err := d.Numbers()
	if err != nil || len(numbers) > keepBackups {
		w.fatalf("backups = %v, %v; want at most %d", numbers, err, keepBackups)
	}
	for _, n := range numbers {
		record, err := d.Record(n)
		testfarm.NoError(w.t, err)
		if problems, err := d.Verify(w.t.Context(), n, record); err != nil || len(problems) > 0 {
			w.fatalf("backup %d has the problems %q, %v; want none", n, problems, err)
		}
	}
}

// recover backs up the farm, and restores it into a new farm. The first restore is interrupted.
func (w *world) recover() {
	w.save()
	for _, n := range slices.Backward(w.farm.Nodes) {
		n.Stop()
	}
	w.startFarm()

	w.withBackups(func(d *backupdir.Dir) {
		numbers, err := d.Numbers()
		testfarm.NoError(w.t, err)
		latest := slices.Max(numbers)

		_, _ = d.Restore(w.t.Context(), w.interrupted(func() {}), latest) // a small backup may arrive in full
		time.Sleep(recoveryTime)                                          // the server may still be busy
		if r, err := d.Restore(w.t.Context(), w.server.Admin(), latest); err != nil || r.Unrelated || len(r.Lost) > 0 {
			w.fatalf("restore = %+v, %v; want no lost images", r, err)
		}
	})
	w.reportContainers()
	time.Sleep(pollTime) // the server downloads the base images that are pinned, kept or running
}

// A faultyClient calls fault and fails after it has transferred limit bytes of a backup.
type faultyClient struct {
	*adminclient.Client
	limit int64
	fault func()
}

func (c faultyClient) BackUp(ctx context.Context, q imageapi.BackupRequest, read func(io.Reader) error) error {
	return c.Client.BackUp(ctx, q, func(r io.Reader) error { return read(c.limited(r)) })
}

func (c faultyClient) Restore(ctx context.Context, backup io.Reader) (adminapi.Recovery, error) {
	return c.Client.Restore(ctx, c.limited(backup))
}

func (c faultyClient) limited(r io.Reader) io.Reader {
	return testfarm.ReadWithHook(r, c.limit, func() error {
		c.fault()
		return errors.New("interrupted")
	})
}
