package catalog

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Files that SetAside creates in Config.Dir.
const (
	setAsideFile       = "set-aside.backup" // backup of the old catalog, on servers
	setAsideMarkerFile = "set-aside"        // empty marker, on nodes with nothing to back up
)

// hasSetAside reports whether SetAside has archived a catalog with user data on this node. If so, the farm may report
// the catalog as lost until an operator restores it. Agents ignore backup files, so that a former standalone server can
// join a new farm as an agent without making that farm's catalog appear lost.
func hasSetAside(cfg Config) bool {
	exists := func(name string) bool {
		_, err := os.Stat(filepath.Join(cfg.Dir, name))
		return err == nil
	}
	hasBackup := cfg.Server && exists(setAsideFile)
	return hasBackup || exists(setAsideMarkerFile)
}

// Backup writes the entire catalog and the result of Deps.Attachment to w, in the format that Restore reads. The
// backup includes every write acknowledged before the call. Backup returns ErrNoQuorum if there is no leader, and
// oci.ErrDenied if this node is an agent.
func (c *Catalog) Backup(ctx context.Context, w io.Writer) error {
	v, err := c.Snapshot(ctx)
	if err == nil {
		_, err = v.WriteTo(w)
	}
	return err
}

// Snapshot returns the content that Backup would write, and the same errors.
func (c *Catalog) Snapshot(ctx context.Context) (View, error) {
	r, err := c.awaitCatchUp(ctx)
	if err != nil {
		return View{}, err
	}

	var attachment []byte
	if c.deps.Attachment != nil {
		attachment = c.deps.Attachment()
	}
	return r.machine.View().BackupOf(r.catalog, attachment), nil
}

// Latest returns a view of the catalog that includes every write acknowledged before the call. It returns the same
// errors as Backup.
func (c *Catalog) Latest(ctx context.Context) (View, error) {
	r, err := c.awaitCatchUp(ctx)
	if err != nil {
		return View{}, err
	}
	return r.machine.View(), nil
}

// Local returns a possibly stale view of this server's replica, without blocking. The view is empty if the node has no
// replica.
func (c *Catalog) Local() View {
	if r := c.local.current(); r != nil {
		return r.machine.View()
	}
	return state.NewView()
}

// awaitCatchUp blocks until this server's replica has applied every write that was acknowledged before the call, and
// returns the replica.
func (c *Catalog) awaitCatchUp(ctx context.Context) (*replica, error) {
	if !c.cfg.Server {
		return nil, errAgent
	}
	r := c.local.current()
	if r == nil {
		return nil, fmt.Errorf("%w: this server has no catalog yet", ErrNoQuorum)
	}

	index, err := c.Index(ctx)
	if err != nil {
		return nil, err
	}

	// Allow time for a heartbeat, because a follower only receives the commit index with the leader's next message.
	catchingUp, cancel := c.deps.Latency.WithTimeout(ctx, c.cfg.Heartbeat+c.cfg.QuorumTimeout)
	defer cancel()
	return r, r.awaitIndex(catchingUp, index)
}

// SetAside resets the catalog in dir, so that the node has no catalog the next time it starts. If the old catalog
// contains user data, a backup is kept in dir for Restore. Call SetAside when the node's farm, role or identity
// changes. The catalog must be closed.
func SetAside(dir string) error {
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	id, err := loadIdentity(dir)
	if err != nil {
		return err
	}

	catalog, view, err := readClosedReplica(dir, id)
	if err != nil {
		return fmt.Errorf("cannot back up the previous catalog: %w; "+
			"to continue without a backup, move the directory %s elsewhere", err, dir)
	}

	if view.Written() {
		err = writeSetAside(dir, catalog, view)
	} else if id.Written { // nothing to back up; leave a marker in case the only replica was on a compromised server
		err = atomicfile.Write(filepath.Join(dir, setAsideMarkerFile), nil, 0o600)
	}
	if err != nil {
		return fmt.Errorf("cannot back up the previous catalog: %w", err)
	}

	if err := (identity{Raft: newName()}).save(dir, true); err != nil {
		return err
	}
	return removeState(dir)
}

// writeSetAside backs up content to setAsideFile and to a second file named after the catalog ID. The second file
// preserves the backup if a later SetAside overwrites setAsideFile. That can happen if the node first joins the wrong
// farm.
func writeSetAside(dir, catalog string, content state.View) error {
	backup := content.BackupOf(catalog, nil)
	if err := writeBackup(replacedPath(dir, catalog), backup); err != nil {
		return err
	}
	return writeBackup(filepath.Join(dir, setAsideFile), backup)
}

// replacedPath returns the backup path for a catalog that this server has abandoned.
func replacedPath(dir, catalog string) string {
	return filepath.Join(dir, "replaced-"+catalog+".backup")
}

// readClosedReplica returns the catalog ID and the content of the stopped replica in dir. The content is empty if the
// node has no replica.
func readClosedReplica(dir string, id identity) (catalog string, content state.View, err error) {
	if !id.hasCatalog() || len(stateFiles(dir)) == 0 {
		return "", state.NewView(), nil
	}
	in, err := inspect(dir)
	if err != nil {
		return "", state.View{}, err
	}
	return cmp.Or(id.Catalog, in.catalog()), in.content(), in.damage
}

// lastState returns a backup of this server's replica, omitting any unreadable parts. It includes unapplied log
// entries, because the leader may have committed them.
//
// If setAside is true, lastState returns the backup written by SetAside instead. It returns ErrNothingToRestore if
// there is no data to return.
func (c *Catalog) lastState(setAside bool) (state.View, error) {
	if setAside {
		raw, err := os.ReadFile(filepath.Join(c.cfg.Dir, setAsideFile))
		if errors.Is(err, fs.ErrNotExist) {
			return state.View{}, ErrNothingToRestore
		}
		if err != nil {
			return state.View{}, err
		}
		return state.ReadSnapshot(bytes.NewReader(raw))
	}

	if c.local.failure().isDamage() {
		in, err := inspect(c.cfg.Dir)
		if err != nil {
			return state.View{}, err
		}
		return in.content().BackupOf(c.ID(), nil), nil
	}

	r := c.local.current()
	if r == nil || r.isEmpty() {
		return state.View{}, ErrNothingToRestore
	}

	machine := r.machine.Fork()
	if err := applyLog(machine, r.store, math.MaxUint64); err != nil {
		return state.View{}, err
	}
	return machine.View().BackupOf(r.catalog, nil), nil
}

// lastStateOf calls lastState on the server with the given node ID, which may be this server.
func (c *Catalog) lastStateOf(ctx context.Context, node string, setAside bool) (state.View, error) {
	if node == c.cfg.Node {
		return c.lastState(setAside)
	}

	client, err := c.members.client(node)
	if err != nil {
		return state.View{}, err
	}
	stream, err := client.LastState(ctx, &catalogpb.LastStateRequest{SetAside: setAside})
	if err != nil {
		return state.View{}, err
	}

	var data bytes.Buffer
	for {
		part, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF) && data.Len() == 0:
			return state.View{}, ErrNothingToRestore
		case errors.Is(err, io.EOF):
			return state.ReadSnapshot(&data)
		case err != nil:
			return state.View{}, err
		}
		data.Write(part.GetData())
	}
}

// LastState streams the result of Catalog.lastState to the caller. The stream is empty if there is nothing to restore.
func (s *server) LastState(p *catalogpb.LastStateRequest, stream catalogpb.Catalog_LastStateServer) error {
	view, err := s.catalog.lastState(p.GetSetAside())
	if errors.Is(err, ErrNothingToRestore) {
		return nil
	}
	if err != nil {
		return wireError(err)
	}

	out := bufio.NewWriterSize(sender{stream}, 256<<10)
	if _, err := view.WriteTo(out); err != nil {
		return wireError(err)
	}
	return out.Flush()
}

// A sender is an io.Writer that sends each write as one message.
type sender struct {
	stream catalogpb.Catalog_LastStateServer
}

func (s sender) Write(b []byte) (int, error) {
	if err := s.stream.Send(&catalogpb.LastStateReply{Data: bytes.Clone(b)}); err != nil {
		return 0, err
	}
	return len(b), nil
}

func writeBackup(path string, view state.View) error {
	var data bytes.Buffer
	if _, err := view.WriteTo(&data); err != nil {
		return err
	}
	return atomicfile.Write(path, data.Bytes(), 0o600)
}
