package blobstore

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/blobstore/disk"
	"github.com/pullonce/pullonce/oci"
)

const (
	// writePrivateReadEvery is how often further private reads in a repository are written to disk.
	writePrivateReadEvery = 6 * time.Minute
	// maxPrivateReadBytes bounds a file in privateReadsDir that is read.
	maxPrivateReadBytes = 4 << 10
	// unwrittenReadRecord is the kind of record for a private read whose file could not be written. The index often still has
	// space on a full disk. Earlier versions kept all private reads there.
	unwrittenReadRecord = "private-read"
)

// privateReads knows in which repositories this node has needed a credential. That keeps the cached content private (P6).
// No upstream can tell it again, so each repository has a file, and the store never deletes one.
type privateReads struct {
	dir     *disk.Dir
	records *records

	writing sync.Mutex // held while a file is written

	mu        sync.RWMutex
	reads     map[string]privateRead // by privateReadFile
	unwritten map[string]bool        // repositories whose file could not be written
}

// A privateRead holds the time of the last private read in a repository.
type privateRead struct {
	at      time.Time
	written time.Time // the time in the file; zero without a file
}

// needsWrite reports whether the file is missing or too old.
func (r privateRead) needsWrite() bool { return r.written.Before(r.at.Truncate(writePrivateReadEvery)) }

// privateReadFile returns the name of the file of a repository. The name is a hash, because repositories can have long names.
func privateReadFile(repo string) string {
	sum := sha256.Sum256([]byte(repo))
	return hex.EncodeToString(sum[:])
}

// load reads all files, and takes over the private reads in the index. A damaged file counts as a private read at this moment.
// load fails when the directory cannot be read.
func (p *privateReads) load() error {
	p.reads, p.unwritten = make(map[string]privateRead), make(map[string]bool)
	files, err := p.dir.List(privateReadsDir)
	if err != nil {
		return err
	}
	for _, f := range files {
		raw, _ := p.dir.ReadFile(path.Join(privateReadsDir, f.Name()), maxPrivateReadBytes)
		text, _, _ := strings.Cut(string(raw), " ")
		if at, err := time.Parse(time.RFC3339Nano, text); err == nil {
			p.reads[f.Name()] = privateRead{at: at, written: at}
		} else {
			p.reads[f.Name()] = privateRead{at: time.Now()}
		}
	}
	for _, repo := range p.records.RecordKeys(unwrittenReadRecord) {
		p.remember(repo)
		p.unwritten[repo] = true
	}
	p.retry()
	return nil
}

// AddPrivateRead records that the store may have content of repo that needs a credential. Call it before you store that content.
// It blocks until the first read in repo is on disk, and writes later ones once in six minutes.
//
// AddPrivateRead fails when the disk does. LastPrivateRead then knows the read nevertheless, and Run tries the disk again.
func (p *privateReads) AddPrivateRead(repo oci.Repository) error {
	if !p.remember(repo.String()).needsWrite() {
		return nil
	}
	if err := p.write(repo.String()); err != nil {
		err = errors.Join(err, p.records.PutRecord(unwrittenReadRecord, repo.String(), nil, time.Time{}), p.records.index.Flush())
		return fmt.Errorf("record a private read in %s: %w", repo, err)
	}
	return nil
}

// LastPrivateRead returns the time of the last AddPrivateRead for repo, or zero. After a restart, the time can be up to six
// minutes too early. It survives the loss of the index. LastPrivateRead reads memory only.
func (p *privateReads) LastPrivateRead(repo oci.Repository) time.Time {
	return p.get(privateReadFile(repo.String())).at
}

// get returns the private read that belongs to a file name, or the zero value.
func (p *privateReads) get(file string) privateRead {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.reads[file]
}

// remember sets the last private read in repo to the current time, in memory only, and returns it.
func (p *privateReads) remember(repo string) privateRead {
	file := privateReadFile(repo)
	p.mu.Lock()
	defer p.mu.Unlock()
	r := privateRead{at: time.Now(), written: p.reads[file].written}
	p.reads[file] = r
	return r
}

// write writes and syncs the file of repo, unless it is recent enough. When the disk fails, write returns the error, and
// retry tries again later.
func (p *privateReads) write(repo string) error {
	p.writing.Lock()
	defer p.writing.Unlock()
	file := privateReadFile(repo)
	r := p.get(file)
	if r.needsWrite() {
		if err := p.writeFile(file, fmt.Appendf(nil, "%s %s\n", r.at.UTC().Format(time.RFC3339Nano), repo)); err != nil {
			p.mu.Lock()
			p.unwritten[repo] = true
			p.mu.Unlock()
			return err
		}
		r.written = r.at
	}
	p.records.DropRecord(unwrittenReadRecord, repo)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.reads[file] = privateRead{at: p.reads[file].at, written: r.written}
	delete(p.unwritten, repo)
	return nil
}

// writeFile replaces a file in privateReadsDir, and returns when it is on disk. It fails when the disk does.
func (p *privateReads) writeFile(file string, content []byte) error {
	if err := p.dir.MakeDirs(privateReadsDir); err != nil {
		return err
	}
	if err := p.dir.Replace(path.Join(privateReadsDir, file), content, true); err != nil {
		return err
	}
	return p.dir.SyncDir(privateReadsDir)
}

// retry writes the files that could not be written before. It stops at the first failure.
func (p *privateReads) retry() {
	p.mu.RLock()
	repos := slices.Collect(maps.Keys(p.unwritten))
	p.mu.RUnlock()
	for _, repo := range repos {
		if p.write(repo) != nil {
			return
		}
	}
}
