package catalog

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Backup writes the whole catalog to w as a snapshot with a checksum, for Restore. It has every write that was answered
// before the call. The data comes from the leader. The error is ErrNoQuorum when none is known, and oci.ErrDenied when this
// node is not trusted. After an error, w may have a part of the snapshot.
func (c *Catalog) Backup(ctx context.Context, w io.Writer) error {
	leader := c.leaderKnown()
	if leader == "" {
		return fmt.Errorf("%w: no leader is known", ErrNoQuorum)
	}
	if leader == c.cfg.Node {
		return c.backupHere(ctx, c.ID(), w)
	}
	client, err := c.members.client(leader)
	if err != nil {
		return err
	}
	stream, err := client.Backup(ctx, &catalogpb.BackupRequest{Catalog: c.ID()})
	for err == nil {
		var part *catalogpb.BackupReply
		if part, err = stream.Recv(); err == nil {
			_, err = w.Write(part.GetData())
		}
	}
	if errors.Is(err, io.EOF) {
		return nil // whoever reads the snapshot checks that it is complete
	}
	return fmt.Errorf("back up from %s: %w", leader, cmp.Or(refusalOf(err), err))
}

// namesPatience bounds Names, which reads a whole backup.
const namesPatience = time.Minute

// Names returns the content of the catalog from a backup of the leader. version is above 0, and changes when a tag or a manifest is
// put or deleted. Without a readable backup within a minute, Names returns version 0 and the content of this node's replica, or
// empty content. That happens without a quorum, for example, and on a node that is not trusted.
func (c *Catalog) Names(ctx context.Context) (content View, version uint64) {
	ctx, cancel := context.WithTimeout(ctx, namesPatience)
	defer cancel()
	var backup bytes.Buffer
	if c.Backup(ctx, &backup) == nil {
		if v, err := state.ReadSnapshot(&backup); err == nil {
			return v, v.LastNameChange() + 1
		}
	}
	if r := c.local.current(); r != nil {
		return r.machine.View(), 0
	}
	return state.NewView(), 0
}

// backupHere writes a snapshot of the catalog with that ID to w, with everything that was committed before. The error
// is ErrNoQuorum when this node does not lead the catalog or no majority of the voters answers; it is w's error when w
// fails.
func (c *Catalog) backupHere(ctx context.Context, catalog string, w io.Writer) error {
	r, err := c.local.leading(catalog)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNoQuorum, err)
	}
	reading, cancel := c.parts.Latency.WithTimeout(ctx, c.cfg.Patience)
	defer cancel()
	view, err := r.read(reading)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNoQuorum, err)
	}
	_, err = view.BackupOf(catalog).WriteTo(w)
	return err
}

// Backup streams a snapshot of the catalog to another node. It fails when this node does not lead the catalog, and when the
// other node is not trusted.
func (s *server) Backup(p *catalogpb.BackupRequest, stream catalogpb.Catalog_BackupServer) error {
	if err := s.catalog.checkTrusted(stream.Context()); err != nil {
		return err
	}
	out := bufio.NewWriterSize(sender{stream}, 256<<10)
	if err := s.catalog.backupHere(stream.Context(), p.GetCatalog(), out); err != nil {
		return wireError(err)
	}
	return out.Flush()
}

// A sender is an io.Writer that sends each write as one message of a backup.
type sender struct {
	stream catalogpb.Catalog_BackupServer
}

// Write implements io.Writer. It blocks until gRPC has accepted the message, and fails when the stream has ended.
func (s sender) Write(b []byte) (int, error) {
	if err := s.stream.Send(&catalogpb.BackupReply{Data: bytes.Clone(b)}); err != nil {
		return 0, err
	}
	return len(b), nil
}
