package blobstore

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"path"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/index"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// writePrivateReadEvery is how often further private reads in a repository are written to disk.
	writePrivateReadEvery = 6 * time.Minute
	// maxPrivateReadBytes bounds a file in privateReadsDir that is read.
	maxPrivateReadBytes = 4 << 10
	// oldPrivateReadRecord is the kind of record in which earlier versions kept private reads.
	oldPrivateReadRecord = "private-read"
)

// privateReads knows in which repositories this node has needed a credential. That keeps the cached content private (P6).
// No upstream can tell it again, so each repository has a file, and the store never deletes one.
//
// While a file cannot be written, the index holds the read instead. The index often still has free pages on a full disk.
type privateReads struct {
	dir   *disk.Dir
	index *index.Index

	writing   sync.Mutex      // held during writes to disk
	unwritten map[string]bool // repositories that wait for their file

	mu    sync.RWMutex
	reads map[string]privateRead // by privateReadFile
}

// A privateRead holds the time of the last private read in a repository.
type privateRead struct {
	at      time.Time
	written time.Time // the time on disk; zero if there is none
}

// needsWrite reports whether the time on disk is missing or too old.
func (r privateRead) needsWrite() bool { return r.written.Before(r.at.Truncate(writePrivateReadEvery)) }

// privateReadFile returns the name of the file of a repository. The name is a hash, because repositories can have long names.
func privateReadFile(repo string) string {
	sum := sha256.Sum256([]byte(repo))
	return hex.EncodeToString(sum[:])
}

// load reads all files, and writes those for the private reads in the index and in old. It fails when the directory
// cannot be read.
func (p *privateReads) load(old *records) error {
	p.reads, p.unwritten = make(map[string]privateRead), make(map[string]bool)
	files, err := p.dir.List(privateReadsDir)
	if err != nil {
		return err
	}
	for _, f := range files {
		raw, _ := p.dir.ReadFile(path.Join(privateReadsDir, f.Name()), maxPrivateReadBytes)
		p.reads[f.Name()] = parsePrivateRead(raw)
	}
	resume := func(repo string, r privateRead) {
		if file := privateReadFile(repo); r.at.After(p.reads[file].at) {
			p.reads[file] = r
		}
		p.unwritten[repo] = true
	}
	_ = p.index.Each(unwrittenReadBucket, func(repo string, raw []byte) { resume(repo, parsePrivateRead(raw)) }) // it may be lost
	for _, repo := range old.RecordKeys(oldPrivateReadRecord) {
		_, stored, err := old.Record(oldPrivateReadRecord, repo)
		if err != nil {
			stored = time.Now()
		}
		resume(repo, privateRead{at: stored})
		p.index.Put(unwrittenReadBucket, repo, marshalPrivateRead(repo, stored))
		old.DropRecord(oldPrivateReadRecord, repo)
	}
	p.retry()
	return nil
}

// marshalPrivateRead returns the content of a file. The name of the repository is there for operators.
func marshalPrivateRead(repo string, at time.Time) []byte {
	return fmt.Appendf(nil, "%s %s\n", at.UTC().Format(time.RFC3339Nano), repo)
}

// parsePrivateRead decodes the result of marshalPrivateRead. For damaged content it returns a read at this moment.
func parsePrivateRead(raw []byte) privateRead {
	text, _, _ := strings.Cut(string(raw), " ")
	at, err := time.Parse(time.RFC3339Nano, text)
	if err != nil {
		return privateRead{at: time.Now()}
	}
	return privateRead{at: at, written: at}
}

// AddPrivateRead records that the store may have content of repo that needs a credential. Call it before you store that content.
// It blocks until the first read in repo is on disk, and writes later ones once in six minutes.
//
// AddPrivateRead fails when neither its file nor the index can be written. LastPrivateRead then knows the read
// nevertheless, and Run tries the disk again.
func (p *privateReads) AddPrivateRead(repo oci.Repository) error {
	if !p.remember(repo.String()).needsWrite() {
		return nil
	}
	if err := p.write(repo.String()); err != nil {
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

// write stores the last private read in repo on disk, unless the time there is recent enough. It uses the index if the file cannot
// be written, and fails if that fails too.
func (p *privateReads) write(repo string) error {
	p.writing.Lock()
	defer p.writing.Unlock()
	file := privateReadFile(repo)
	r := p.get(file)
	if !r.needsWrite() {
		return nil
	}
	if err := p.writeFile(repo, r.at); err != nil {
		p.unwritten[repo] = true
		p.index.Put(unwrittenReadBucket, repo, marshalPrivateRead(repo, r.at))
		if indexErr := p.index.Flush(); indexErr != nil {
			return errors.Join(err, indexErr)
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.reads[file] = privateRead{at: p.reads[file].at, written: r.at}
	return nil
}

// writeFile replaces the file of repo, and returns when it is on disk. It fails when the disk does.
func (p *privateReads) writeFile(repo string, at time.Time) error {
	if err := p.dir.MakeDirs(privateReadsDir); err != nil {
		return err
	}
	if err := p.dir.Replace(path.Join(privateReadsDir, privateReadFile(repo)), marshalPrivateRead(repo, at), true); err != nil {
		return err
	}
	return p.dir.SyncDir(privateReadsDir)
}

// retry writes the files that could not be written before, and deletes their reads from the index. It stops at the first failure.
func (p *privateReads) retry() {
	p.writing.Lock()
	defer p.writing.Unlock()
	for repo := range p.unwritten {
		if p.writeFile(repo, p.get(privateReadFile(repo)).at) != nil {
			return
		}
		delete(p.unwritten, repo)
		p.index.Delete(unwrittenReadBucket, repo)
	}
}
