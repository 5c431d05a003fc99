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

// magic begins the state file of an upload. Another format gets another number.
const magic = "pullonce upload 1\n"

// A state is the content of the state file beside the bytes of an upload. The bytes that the tally has hashed were on
// disk, synced, before the file was written. Any further bytes are truncated on resume.
type state struct {
	repo             oci.Repository
	created, lastUse time.Time
	tally            *piece.Tally
}

type header struct {
	Repository oci.Repository `json:"repository"`
	Created    time.Time      `json:"created"`
	LastUse    time.Time      `json:"last_use"`
}

// marshal returns the content of the state file, with a checksum. parseState decodes it.
func (st state) marshal() []byte {
	facts, err := json.Marshal(header{st.repo, st.created, st.lastUse})
	if err != nil {
		panic(fmt.Sprintf("blobstore: cannot encode upload state: %v", err)) // strings and times only
	}
	tally, err := st.tally.MarshalBinary()
	if err != nil {
		panic(fmt.Sprintf("blobstore: cannot encode upload state: %v", err)) // memory only
	}
	return append([]byte(magic), disk.AddChecksum(append(disk.AppendPart(nil, facts), tally...))...)
}

// parseState decodes the state file of an upload. A crash or a bad disk may have left any bytes in
// it.
func parseState(raw []byte) (state, error) {
	raw, ok := bytes.CutPrefix(raw, []byte(magic))
	if !ok {
		return state{}, fmt.Errorf("upload state has an unknown format")
	}
	if raw, ok = disk.VerifyChecksum(raw); !ok {
		return state{}, fmt.Errorf("upload state has an invalid checksum")
	}
	rawHeader, rawTally, ok := disk.CutPart(raw)
	if !ok {
		return state{}, fmt.Errorf("upload state is truncated")
	}
	var h header
	if err := json.Unmarshal(rawHeader, &h); err != nil {
		return state{}, fmt.Errorf("decode upload state: %w", err)
	}
	tally, err := piece.UnmarshalTally(rawTally)
	if err != nil {
		return state{}, fmt.Errorf("decode upload state: %w", err)
	}
	return state{repo: h.Repository, created: h.Created, lastUse: h.LastUse, tally: tally}, nil
}

// create creates the data file and the state file of a new upload. They are synced only with the
// first bytes, so a power cut may lose an empty upload. The upload of a peer has no state file, so
// that the next start deletes it.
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

// writeState atomically replaces the state file with the current hash state, and syncs it if sync is true.
func (u *Upload) writeState(sync bool) error {
	st := state{repo: u.repo, created: u.created, lastUse: time.Now(), tally: u.tally}
	return u.store.dir.Replace(statePath(u.ID()), st.marshal(), sync)
}

// save syncs the upload's bytes and then writes the state file, so that a power cut never leaves a state whose bytes
// are missing. It does nothing when there are no new bytes.
//
// When the disk fails, save returns disk.ErrNotStored. The upload then loses the bytes since the last save, since the
// kernel may have discarded any of them. The upload of a peer cannot continue.
func (u *Upload) save() error {
	us := u.store
	u.savedAt = time.Now()
	if u.Offset() == u.saved {
		return nil
	}
	err := us.dir.Sync(u.file)
	if err == nil && !u.session.fromPeer {
		err = u.writeState(true)
		if err == nil && !u.durable {
			err = us.dir.SyncDir(folder)
		}
	}
	if err == nil {
		u.saved, u.durable = u.Offset(), true
		return nil
	}
	us.alarm("cannot sync an upload", err)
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
	if err := u.store.dir.Truncate(u.file, st.tally.Size()); err != nil {
		return err
	}
	u.repo, u.created, u.tally = st.repo, st.created, st.tally
	u.saved = st.tally.Size()
	u.offset.Store(u.saved)
	u.store.setSize(u.session, u.saved, u.saved)
	return nil
}
