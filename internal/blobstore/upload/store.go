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

// maxAppends limits the number of concurrent appends, to bound buffer memory. Additional appends wait up to appendWait
// and are then rejected.
const (
	maxAppends = 128
	appendWait = 10 * time.Second
)

// idleLimit is how long an upload must be unused before it is deleted to make room for other hosted data.
const idleLimit = time.Minute

// File names within the store's directory. Each client upload has a data file and a state file. The state file records
// how much of the data is valid.
const (
	uploadsDir  = "uploads"
	dataSuffix  = ".data"
	stateSuffix = ".state"
)

// maxStateBytes limits the size of a state file. It is large enough for the midstates of a maximum-size blob.
const maxStateBytes = 64 << 20

func dataPath(id string) string  { return path.Join(uploadsDir, id+dataSuffix) }
func statePath(id string) string { return path.Join(uploadsDir, id+stateSuffix) }

// A Config holds the limits of a Store.
type Config struct {
	Issuer       string        // node ID recorded in the piece lists that Commit computes
	MaxBytes     int64         // maximum upload size accepted by Append; 0 is unlimited
	MaxUploads   int           // maximum number of client uploads, including abandoned uploads
	Expiry       time.Duration // how long an unused upload is kept
	SyncInterval time.Duration // how often Append syncs to disk
}

// A reserver reserves disk space for uploads. It is implemented by eviction.Space.
type reserver interface {
	ReserveHosted(need int64) (release func(), err error)
	CheckHosted(need int64) error
	FreeHosted(need int64) (retry bool)
	FreeHostedIfFull(cause error, need int64) (retry bool)
	ReclaimIfFull(cause error, keep oci.Digest) (retry bool)
}

// A Store manages the client and peer uploads in a directory. Only client uploads survive a restart.
type Store struct {
	cfg   Config
	dir   *disk.Dir
	space reserver
	alarm func(problem string, cause error)
	log   *slog.Logger

	appending chan struct{} // semaphore: one slot for each upload that is receiving bytes
	buffers   sync.Pool     // of *[]byte
	removing  sync.Mutex    // held by removeIdle

	mu       sync.Mutex
	sessions map[string]*session // keyed by upload ID
	fromPeer int                 // number of peer sessions
	written  int64               // bytes on disk
	reserved int64               // bytes reserved, including those already written
}

// A session is the in-memory state of an open or closed upload. It is guarded by Store.mu.
type session struct {
	id       string
	fromPeer bool // peer uploads have no state file and cannot be resumed
	held     bool // currently open
	written  int64
	reserved int64
	expected int64 // minimum final size, from Upload.Expect
	lastUse  time.Time

	algorithm string        // used to hash incoming data
	digest    oci.Digest    // set once the upload is complete and verified
	gone      bool          // committed or removed
	changed   chan struct{} // closed at the next change; nil while no Follower waits
}

// New returns a Store for dir. Call Load to recover existing uploads. The Store calls alarm when it cannot write to the
// disk.
func New(cfg Config, dir *disk.Dir, space reserver, alarm func(string, error), log *slog.Logger) *Store {
	return &Store{
		cfg:       cfg,
		dir:       dir,
		space:     space,
		alarm:     alarm,
		log:       log,
		appending: make(chan struct{}, maxAppends),
		sessions:  make(map[string]*session),
	}
}

// Start begins a client upload to repo. The caller must finish with Close, Commit or Cancel. Incoming data is hashed
// with algorithm, which must be oci.SHA256 or oci.SHA512. If the final digest uses a different algorithm, Commit
// rereads the data.
//
// Start returns disk.ErrNotStored if the upload cannot be stored, ErrTooMany if Config.MaxUploads has been reached, and
// oci.ErrDigestInvalid if the algorithm is unsupported.
func (us *Store) Start(repo oci.Repository, algorithm string) (*Upload, error) {
	return us.begin(&session{id: newID(), algorithm: algorithm}, repo, 0)
}

// StartPeer is like Start, but for a blob sent by a peer. The upload cannot be resumed and is deleted on restart. It
// reserves size bytes up front; pass -1 if the size is unknown. Peer uploads do not count against Config.MaxUploads, so
// the caller must limit them.
func (us *Store) StartPeer(algorithm string, size int64) (*Upload, error) {
	return us.begin(&session{id: newID(), algorithm: algorithm, fromPeer: true}, oci.Repository{}, size)
}

// begin registers a new session, reserves size bytes of disk space, and creates the upload's files. On error, it undoes
// these steps.
func (us *Store) begin(se *session, repo oci.Repository, size int64) (*Upload, error) {
	if se.algorithm != oci.SHA256 && se.algorithm != oci.SHA512 {
		return nil, fmt.Errorf("start upload: %w: algorithm %.40q is not supported", oci.ErrDigestInvalid, se.algorithm)
	}
	if err := us.add(se); err != nil {
		return nil, fmt.Errorf("start upload: %w", err)
	}

	u := &Upload{store: us, session: se, builder: piece.NewListBuilder(se.algorithm), repo: repo, created: time.Now()}
	if err := u.checkRoom(size); err != nil { // even a reservation that fails can start an eviction
		us.remove(se)
		return nil, fmt.Errorf("start upload: %w", err)
	}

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

// add registers a new, open session. It returns ErrTooMany if a client upload would exceed Config.MaxUploads.
func (us *Store) add(se *session) error {
	us.mu.Lock()
	defer us.mu.Unlock()

	if se.fromPeer {
		us.fromPeer++
	} else if len(us.sessions)-us.fromPeer >= us.cfg.MaxUploads {
		return fmt.Errorf("%w: %d", ErrTooMany, us.cfg.MaxUploads)
	}

	se.held = true
	se.lastUse = time.Now()
	us.sessions[se.id] = se
	return nil
}

// Resume reopens an upload, even after a restart, and truncates it to its last saved offset. The caller must close it.
// Resume returns oci.ErrNotFound if id is unknown, and ErrBusy if the upload is already open.
func (us *Store) Resume(id string) (*Upload, error) {
	se, err := us.acquire(id)
	if err != nil {
		return nil, fmt.Errorf("resume upload %.40q: %w", id, err)
	}

	u := &Upload{store: us, session: se}
	_ = us.dir.Chmod(dataPath(id), 0o600) // a crash during Commit can leave the file read-only
	if u.file, err = us.dir.Open(dataPath(id), os.O_RDWR); err == nil {
		if err = u.restore(); err != nil {
			_ = u.file.Close()
		}
	}
	switch {
	case os.IsNotExist(err): // the files were removed manually
		us.remove(se)
		return nil, fmt.Errorf("resume upload %s: %w", id, oci.ErrNotFound)
	case err != nil:
		us.release(se)
		return nil, fmt.Errorf("resume upload %s: %w", id, err)
	}

	u.durable = u.saved > 0 // the directory was synced when data was first saved
	return u, nil
}

// acquire marks a session as open and returns it. It returns oci.ErrNotFound if id is unknown, and ErrBusy if the
// session is already open.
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

	se.held = true
	se.lastUse = time.Now()
	return se, nil
}

// release makes a session available to the next Resume.
func (us *Store) release(se *session) {
	us.mu.Lock()
	defer us.mu.Unlock()
	se.held = false
	se.lastUse = time.Now()
}

// beginAppend waits until fewer than maxAppends appends are running. It returns ErrTooMany if that takes longer than
// appendWait, or context.Cause(ctx) if ctx is done first. If beginAppend succeeds, the caller must call endAppend.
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

func (us *Store) endAppend() { <-us.appending }

// setSize records a session's written and reserved byte counts. It wakes any Followers if the written count has
// changed.
func (us *Store) setSize(se *session, written, reserved int64) {
	us.mu.Lock()
	defer us.mu.Unlock()
	us.written += written - se.written
	us.reserved += reserved - se.reserved
	if written != se.written {
		se.notify()
	}
	se.written = written
	se.reserved = reserved
}

// setDigest marks the session as complete with digest d. A zero digest marks it as incomplete again.
func (us *Store) setDigest(se *session, d oci.Digest) {
	us.mu.Lock()
	defer us.mu.Unlock()
	se.digest = d
	se.notify()
}

// isIdle reports whether the session has been closed for longer than limit. The caller must hold Store.mu.
func (se *session) isIdle(limit time.Duration) bool {
	return !se.held && time.Since(se.lastUse) > limit
}

// notify wakes all waiting Followers. The caller must hold Store.mu.
func (se *session) notify() {
	if se.changed != nil {
		close(se.changed)
		se.changed = nil
	}
}

// Total returns the number of client uploads, and the bytes written and reserved across all uploads.
func (us *Store) Total() (n int, written, reserved int64) {
	us.mu.Lock()
	defer us.mu.Unlock()
	return len(us.sessions) - us.fromPeer, us.written, us.reserved
}

// remove deletes a session and its files, and wakes its Followers. Errors are only logged. The state file is deleted
// first, so that a crash leaves only an orphaned data file for Load to clean up. The caller must have the session open.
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

// Expire deletes closed uploads that have been unused for longer than Config.Expiry.
func (us *Store) Expire() { us.removeIdle(us.cfg.Expiry) }

// A reserveError reports that there is no room for hosted data.
type reserveError struct{ error }

// Reserve reserves need bytes for hosted data. If evicting cached blobs does not free enough space, it deletes the
// closed uploads that have been unused for more than a minute, and then expendable hosted blobs. The caller must call
// release.
func (us *Store) Reserve(need int64) (release func(), err error) {
	if release, err = us.space.ReserveHosted(need); err == nil {
		return release, nil
	}

	us.removeIdle(idleLimit)
	for {
		// Another writer may take the freed space first, so repeat for as long as there is something to free.
		retry := us.space.FreeHosted(need)
		if release, err = us.space.ReserveHosted(need); err == nil {
			return release, nil
		}
		if !retry {
			return release, reserveError{err}
		}
	}
}

// removeIdle deletes closed uploads that have been unused for longer than limit. It waits for concurrent calls, so the
// space is free when it returns, regardless of which call deleted the uploads.
func (us *Store) removeIdle(limit time.Duration) {
	us.removing.Lock()
	defer us.removing.Unlock()

	us.mu.Lock()
	var old []*session
	for _, se := range us.sessions {
		if se.isIdle(limit) {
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

// Load recovers existing uploads so that they can be resumed, and deletes any with corrupt or incomplete files. If the
// disk is full or read-only, Load calls the alarm callback instead of failing.
func (us *Store) Load() error {
	if err := us.dir.MakeDirs(uploadsDir); disk.Failed(err) {
		us.alarm("cannot create a directory", err)
	} else if err != nil {
		return err
	}

	files, err := us.dir.List(uploadsDir)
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
		if err != nil || statErr != nil || info.Size() < st.builder.Size() {
			continue
		}

		se := &session{id: id, lastUse: st.lastUse, algorithm: st.builder.Algorithm()}
		us.sessions[id] = se
		us.setSize(se, st.builder.Size(), info.Size())
	}

	for _, f := range files {
		id, _, _ := strings.Cut(f.Name(), ".")
		if us.sessions[id] == nil || strings.HasSuffix(f.Name(), disk.TempSuffix) {
			us.dir.RemoveLeftover(path.Join(uploadsDir, f.Name()), us.log)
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
	b[6] = b[6]&0x0f | 0x40
	b[8] = b[8]&0x3f | 0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}

// DiskUsage implements eviction.Pool.
func (us *Store) DiskUsage() eviction.Usage {
	_, written, reserved := us.Total()
	return eviction.Usage{Hosted: reserved, Unwritten: reserved - written}
}

// Candidates implements eviction.Pool. Uploads are never evicted, but see Reserve.
func (us *Store) Candidates() []eviction.Candidate { return nil }

// Evict implements eviction.Pool.
func (us *Store) Evict(eviction.Candidate) (bool, error) { return false, nil }
