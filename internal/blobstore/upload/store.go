package upload

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"os"
	"path"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/eviction"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// At most maxAppends uploads receive bytes concurrently, which bounds the memory for their buffers. A further upload
// waits up to appendWait and is then rejected.
const (
	maxAppends = 128
	appendWait = 10 * time.Second
)

// Names in the store's directory. Each upload has two files: its bytes, and which of them are valid.
const (
	folder      = "uploads"
	dataSuffix  = ".data"
	stateSuffix = ".state"
)

// maxStateBytes bounds a state file: the hash states of the largest blob.
const maxStateBytes = 64 << 20

func dataPath(id string) string  { return path.Join(folder, id+dataSuffix) }
func statePath(id string) string { return path.Join(folder, id+stateSuffix) }

// A Config holds the limits of a Store.
type Config struct {
	Issuer       string        // of the piece lists that Commit computes
	MaxBytes     int64         // of one upload; 0: no limit
	MaxUploads   int           // of clients, including abandoned ones
	Expiry       time.Duration // Expire deletes an upload that was not used for this time
	SyncInterval time.Duration // how often an upload is written to disk while bytes arrive
}

// A reserver provides disk space, as eviction.Space does.
type reserver interface {
	ReserveHosted(need int64) (release func(), err error)
	Relieve(cause error, keep oci.Digest) (retry bool)
}

// A Store holds the uploads in one directory: those of clients, which survive a restart, and blobs that peers are
// sending.
type Store struct {
	cfg   Config
	dir   *disk.Dir
	space reserver
	alarm func(problem string, cause error)
	log   *slog.Logger

	appending chan struct{} // semaphore: one slot for each upload that is receiving bytes
	buffers   sync.Pool     // of *[]byte

	mu       sync.Mutex
	sessions map[string]*session // by id
	fromPeer int                 // sessions that peers send
	written  int64               // bytes on disk
	reserved int64               // bytes on disk and bytes that may still be written
}

// A session is the in-memory state of an upload, whether or not somebody has it open. The Store's
// mu guards it.
type session struct {
	id       string
	fromPeer bool // a peer sends it: it has no state file, and nobody can resume it
	held     bool // somebody has it open
	written  int64
	reserved int64
	lastUse  time.Time

	algorithm string        // with which the bytes are hashed as they arrive
	digest    oci.Digest    // set once all bytes are here and verified
	gone      bool          // committed or removed
	changed   chan struct{} // closed at the next change; nil while no Follower waits
}

// New returns a Store of the uploads in dir. Load finds those of an earlier process. The Store
// calls alarm when the disk cannot store an upload.
func New(cfg Config, dir *disk.Dir, space reserver, alarm func(string, error), log *slog.Logger) *Store {
	return &Store{
		cfg: cfg, dir: dir, space: space, alarm: alarm, log: log,
		appending: make(chan struct{}, maxAppends), sessions: make(map[string]*session),
	}
}

// Start starts an upload into repo, which the caller holds open until Close, Commit or Cancel. The bytes are hashed on
// arrival with algorithm, oci.SHA256 or oci.SHA512; Commit has to reread them for a digest of the other algorithm. The
// error is disk.ErrNotStored if the disk cannot store the upload, ErrTooMany if Config.MaxUploads are in progress, and
// oci.ErrDigestInvalid for an unknown algorithm.
func (us *Store) Start(repo oci.Repository, algorithm string) (*Upload, error) {
	return us.begin(&session{id: newID(), algorithm: algorithm}, repo, 0)
}

// StartPeer starts the upload of a blob that a peer sends. Unlike uploads of clients it does not count against
// Config.MaxUploads, nobody can resume it, and a restart deletes it. It reserves disk space for size bytes at once; -1
// means that the size is not known. The caller must limit the number of such uploads. The errors are those of Start.
func (us *Store) StartPeer(algorithm string, size int64) (*Upload, error) {
	return us.begin(&session{id: newID(), algorithm: algorithm, fromPeer: true}, oci.Repository{}, size)
}

// begin registers a new session, reserves disk space for size bytes, and creates the files. An error leaves nothing
// behind.
func (us *Store) begin(se *session, repo oci.Repository, size int64) (*Upload, error) {
	if se.algorithm != oci.SHA256 && se.algorithm != oci.SHA512 {
		return nil, fmt.Errorf("start upload: %w: algorithm %.40q is not supported", oci.ErrDigestInvalid, se.algorithm)
	}
	if err := us.add(se); err != nil {
		return nil, fmt.Errorf("start upload: %w", err)
	}
	u := &Upload{store: us, session: se, tally: piece.NewTally(se.algorithm), repo: repo, created: time.Now()}
	err := u.reserve(size)
	if err == nil {
		err = u.create()
	}
	if err != nil {
		us.remove(se)
		us.alarm("cannot start an upload", err)
		return nil, fmt.Errorf("start upload: %w: %w", disk.ErrNotStored, err)
	}
	return u, nil
}

// add registers a new session as open. It fails with ErrTooMany when clients have Config.MaxUploads in progress
// already. Uploads of peers have no limit here.
func (us *Store) add(se *session) error {
	us.mu.Lock()
	defer us.mu.Unlock()
	if se.fromPeer {
		us.fromPeer++
	} else if len(us.sessions)-us.fromPeer >= us.cfg.MaxUploads {
		return fmt.Errorf("%w: %d", ErrTooMany, us.cfg.MaxUploads)
	}
	se.held, se.lastUse = true, time.Now()
	us.sessions[se.id] = se
	return nil
}

// Resume opens an upload that was started before, by this process or an earlier one. It continues at Offset; bytes
// after the last saved state are truncated. The caller must close it. The error is oci.ErrNotFound for an unknown ID,
// and ErrBusy when somebody has the upload open.
func (us *Store) Resume(id string) (*Upload, error) {
	se, err := us.acquire(id)
	if err != nil {
		return nil, fmt.Errorf("resume upload %.40q: %w", id, err)
	}
	u := &Upload{store: us, session: se}
	_ = us.dir.Chmod(dataPath(id), 0o600) // a crash during Commit leaves it read-only
	if u.file, err = us.dir.Open(dataPath(id), os.O_RDWR); err == nil {
		if err = u.restore(); err != nil {
			_ = u.file.Close()
		}
	}
	switch {
	case os.IsNotExist(err): // somebody removed the files by hand
		us.remove(se)
		return nil, fmt.Errorf("resume upload %s: %w", id, oci.ErrNotFound)
	case err != nil:
		us.release(se)
		return nil, fmt.Errorf("resume upload %s: %w", id, err)
	}
	u.durable = true
	return u, nil
}

// acquire marks the session with this ID as open, and returns it. It fails with oci.ErrNotFound
// when there is none, and with ErrBusy when it is open already.
func (us *Store) acquire(id string) (*session, error) {
	us.mu.Lock()
	defer us.mu.Unlock()
	se := us.sessions[id]
	switch {
	case se == nil:
		return nil, oci.ErrNotFound
	case se.held:
		return nil, ErrBusy
	}
	se.held, se.lastUse = true, time.Now()
	return se, nil
}

// release makes a session available to the next Resume.
func (us *Store) release(se *session) {
	us.mu.Lock()
	defer us.mu.Unlock()
	se.held, se.lastUse = false, time.Now()
}

// beginAppend acquires one of the maxAppends slots for appending bytes, which the caller releases with endAppend. It
// returns ErrTooMany if no slot becomes free within appendWait, or the cause of ctx if that ends first.
func (us *Store) beginAppend(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, appendWait, ErrTooMany)
	defer cancel()
	select {
	case us.appending <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// endAppend releases the slot that beginAppend acquired.
func (us *Store) endAppend() { <-us.appending }

// setSize records how many bytes of a session are written and how many are reserved. It wakes the
// Followers if written has changed.
func (us *Store) setSize(se *session, written, reserved int64) {
	us.mu.Lock()
	defer us.mu.Unlock()
	us.written += written - se.written
	us.reserved += reserved - se.reserved
	if written != se.written {
		se.notify()
	}
	se.written, se.reserved = written, reserved
}

// setDigest records that the session is complete and has digest d. The zero digest means that more
// bytes may follow.
func (us *Store) setDigest(se *session, d oci.Digest) {
	us.mu.Lock()
	defer us.mu.Unlock()
	se.digest = d
	se.notify()
}

// notify wakes the Followers that wait. The caller holds the mu of the Store.
func (se *session) notify() {
	if se.changed != nil {
		close(se.changed)
		se.changed = nil
	}
}

// Total returns the number of uploads of clients, and the bytes of all uploads that are written and reserved.
func (us *Store) Total() (n int, written, reserved int64) {
	us.mu.Lock()
	defer us.mu.Unlock()
	return len(us.sessions) - us.fromPeer, us.written, us.reserved
}

// remove deletes the files of a session and removes the session from memory. Its followers are woken. A file that
// cannot be deleted is logged. The state file goes first, since the next start deletes data without a state. The caller
// must have the session open.
func (us *Store) remove(se *session) {
	for _, name := range []string{statePath(se.id), dataPath(se.id)} {
		if err := us.dir.Remove(name); err != nil {
			us.log.Warn("cannot remove an upload", slog.String("upload", se.id), slog.Any("error", err))
		}
	}
	us.mu.Lock()
	defer us.mu.Unlock()
	if se.gone {
		return
	}
	se.gone = true
	us.written -= se.written
	us.reserved -= se.reserved
	if se.fromPeer {
		us.fromPeer--
	}
	delete(us.sessions, se.id)
	se.notify()
}

// Expire deletes the uploads that nobody has used for Config.Expiry. It skips uploads that are open.
func (us *Store) Expire() {
	us.mu.Lock()
	var old []*session
	for _, se := range us.sessions {
		if !se.held && time.Since(se.lastUse) > us.cfg.Expiry {
			se.held = true
			old = append(old, se)
		}
	}
	us.mu.Unlock()
	for _, se := range old {
		us.log.Info("abandoned upload removed", slog.String("upload", se.id), slog.Int64("bytes", se.written))
		us.remove(se)
	}
}

// Load finds the uploads of an earlier process, so that they can be resumed. It deletes those whose
// files are damaged or incomplete. A full or read-only disk only raises an alarm.
func (us *Store) Load() error {
	if err := us.dir.MakeDirs(folder); disk.Failed(err) {
		us.alarm("cannot create a directory", err)
	} else if err != nil {
		return err
	}
	files, err := us.dir.List(folder)
	if err != nil {
		return err
	}
	for _, f := range files {
		id, ok := strings.CutSuffix(f.Name(), stateSuffix)
		if !ok {
			continue
		}
		st, err := us.readState(id)
		info, statErr := us.dir.Stat(dataPath(id))
		if err != nil || statErr != nil || info.Size() < st.tally.Size() {
			continue
		}
		se := &session{id: id, lastUse: st.lastUse, algorithm: st.tally.Algorithm()}
		us.sessions[id] = se
		us.setSize(se, st.tally.Size(), info.Size())
	}
	for _, f := range files {
		id, _, _ := strings.Cut(f.Name(), ".")
		if us.sessions[id] == nil || strings.HasSuffix(f.Name(), disk.TempSuffix) {
			us.dir.RemoveLeftover(path.Join(folder, f.Name()), us.log)
		}
	}
	return nil
}

func (us *Store) readState(id string) (state, error) {
	raw, err := us.dir.ReadFile(statePath(id), maxStateBytes)
	if err != nil {
		return state{}, err
	}
	return parseState(raw)
}

// newID returns a random UUID, as the distribution specification requires.
func newID() string {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never fails
	b[6], b[8] = b[6]&0x0f|0x40, b[8]&0x3f|0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}

// DiskUsage implements eviction.Pool.
func (us *Store) DiskUsage() eviction.Usage {
	_, written, reserved := us.Total()
	return eviction.Usage{Hosted: reserved, Promised: reserved - written}
}

// Candidates implements eviction.Pool. Uploads are never evicted.
func (us *Store) Candidates() []eviction.Candidate { return nil }

// Evict implements eviction.Pool.
func (us *Store) Evict(eviction.Candidate) (bool, error) { return false, nil }
