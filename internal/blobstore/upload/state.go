package upload

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// magic is the state file header. Increment its version number when the format changes.
const magic = "pullonce upload 1\n"

// A state is the content of an upload's state file. It describes only data that has been synced to disk. Any later data
// is discarded when the upload is resumed.
type state struct {
	repo             oci.Repository
	created, lastUse time.Time
	builder          *piece.ListBuilder
}

type header struct {
	Repository oci.Repository `json:"repository"`
	Created    time.Time      `json:"created"`
	LastUse    time.Time      `json:"last_use"`
}

func (st state) marshal() []byte {
	rawHeader, err := json.Marshal(header{st.repo, st.created, st.lastUse})
	if err != nil {
		panic(fmt.Sprintf("blobstore: cannot encode upload state: %v", err)) // unreachable for strings and times
	}
	builder, err := st.builder.MarshalBinary()
	if err != nil {
		panic(fmt.Sprintf("blobstore: cannot encode upload state: %v", err)) // unreachable: encoding does no I/O
	}
	return append([]byte(magic), disk.AddChecksum(append(disk.AppendPart(nil, rawHeader), builder...))...)
}

// parseState decodes a state file, which may be arbitrarily corrupted by a crash or disk fault.
func parseState(raw []byte) (state, error) {
	raw, ok := bytes.CutPrefix(raw, []byte(magic))
	if !ok {
		return state{}, fmt.Errorf("upload state has an unknown format")
	}
	if raw, ok = disk.VerifyChecksum(raw); !ok {
		return state{}, fmt.Errorf("upload state has an invalid checksum")
	}

	rawHeader, rawBuilder, ok := disk.CutPart(raw)
	if !ok {
		return state{}, fmt.Errorf("upload state is truncated")
	}

	var h header
	if err := json.Unmarshal(rawHeader, &h); err != nil {
		return state{}, fmt.Errorf("decode upload state: %w", err)
	}

	builder, err := piece.UnmarshalListBuilder(rawBuilder)
	if err != nil {
		return state{}, fmt.Errorf("decode upload state: %w", err)
	}

	return state{repo: h.Repository, created: h.Created, lastUse: h.LastUse, builder: builder}, nil
}

// create creates the upload's files. They are not synced until data is first saved, so an upload that is still empty
// may be lost in a power failure. Peer uploads have no state file, which causes Load to delete them after a restart.
func (u *Upload) create() (err error) {
	u.file, err = u.store.dir.Open(dataPath(u.ID()), os.O_RDWR|os.O_CREATE|os.O_EXCL)
	if err != nil || u.session.fromPeer {
		return err
	}
	if err := u.writeState(false); err != nil {
		_ = u.file.Close()
		return err
	}
	return nil
}

// writeState saves the current hash state by atomically replacing the state file. If sync is true, it also syncs the
// file.
func (u *Upload) writeState(sync bool) error {
	st := state{repo: u.repo, created: u.created, lastUse: time.Now(), builder: u.builder}
	return u.store.dir.Replace(statePath(u.ID()), st.marshal(), sync)
}

// sync syncs any new data. For errors, see rollBack.
func (u *Upload) sync() error {
	if u.Offset() == u.synced {
		return nil
	}
	if err := u.store.dir.Sync(u.file); err != nil {
		return u.rollBack(err)
	}
	u.synced = u.Offset()
	return nil
}

// save syncs any new data and then writes the state file, so that the state never refers to data lost in a power
// failure. For errors, see rollBack.
func (u *Upload) save() error {
	u.savedAt = time.Now()
	if err := u.sync(); err != nil || u.session.fromPeer || u.Offset() == u.saved {
		return err
	}

	err := u.writeState(true)
	if err == nil && !u.durable {
		err = u.store.dir.SyncDir(uploadsDir)
	}
	if err != nil {
		return u.rollBack(err)
	}

	u.saved = u.Offset()
	u.durable = true
	return nil
}

// rollBack handles a disk error and wraps it in disk.ErrNotStored. The kernel may have discarded unsynced data, so a
// client upload is rolled back to the last save, and a peer upload fails permanently.
func (u *Upload) rollBack(err error) error {
	u.store.alarm("cannot sync an upload", err)
	err = fmt.Errorf("%w: %w", disk.ErrNotStored, err)
	if u.session.fromPeer {
		u.broken = err
	} else {
		u.broken = u.restore()
	}
	return err
}

// restore rolls the upload back to the last saved state and truncates the file accordingly.
func (u *Upload) restore() error {
	st, err := u.store.readState(u.ID())
	if err != nil {
		return err
	}
	if err := u.store.dir.Truncate(u.file, st.builder.Size()); err != nil {
		return err
	}

	u.repo = st.repo
	u.created = st.created
	u.builder = st.builder
	u.saved = st.builder.Size()
	u.synced = u.saved
	u.offset.Store(u.saved)
	u.store.setSize(u.session, u.saved, u.saved)
	return nil
}
