//go:build system

package snapshotter

import (
	"bytes"
	"context"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"testing/iotest"

	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

const nodeUser, otherUser = 61001, 61002

// A nodeWithFiles is a host whose node runs as an unprivileged user and stores one unpacked layer on disk.
type nodeWithFiles struct {
	*host
	archive       []byte
	dataDir, blob string
	copies        int // number of times that the layer was downloaded instead of hard-linked
}

func newNodeWithFiles(t *testing.T) *nodeWithFiles {
	t.Helper()
	n := &nodeWithFiles{host: newHost(t), archive: archiveOf(t, file("app", "good")), dataDir: t.TempDir()}
	u := n.unpack(n.archive)

	n.blob = filepath.Join(n.dataDir, "blobs/sha256", u.Digest.Hex()[:2], u.Digest.Hex())
	n.must(os.MkdirAll(filepath.Dir(n.blob), 0o755))
	n.must(os.WriteFile(n.blob, u.image, 0o444))
	n.must(os.Chmod(n.blob, 0o444))
	n.must(os.Chmod(n.dataDir, 0o750))
	for _, path := range []string{n.dataDir, filepath.Dir(n.blob), n.blob} {
		n.must(os.Chown(path, nodeUser, nodeUser))
	}

	n.downloads.nodeDir = n.dataDir
	n.serve = func(_ context.Context, q p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
		if q.HardLink {
			return bytes.NewReader([]byte("\n")), nil
		}
		n.copies++
		return bytes.NewReader(image), nil
	}
	return n
}

// pullLayer pulls the layer and returns the number of snapshots that are hard-linked to the node's blob file.
func (n *nodeWithFiles) pullLayer() (linked int) {
	n.t.Helper()
	if mounted := n.compare(n.archive); mounted != 1 {
		n.t.Fatal("the layer was not mounted")
	}

	blob, _ := os.Stat(n.blob)
	for _, path := range n.glob("snapshots/*/" + imageName) {
		if image, _ := os.Stat(path); os.SameFile(image, blob) {
			linked++
		}
	}
	return linked
}

func (n *nodeWithFiles) stat(path string) (stat unix.Stat_t) {
	n.must(unix.Stat(path, &stat))
	return stat
}

// moveAway moves a file or directory out of the node's directory, and returns its new path.
func (n *nodeWithFiles) moveAway(path string) string {
	moved := filepath.Join(n.t.TempDir(), "moved")
	n.must(os.Rename(path, moved))
	return moved
}

func TestSystemHardLinkedLayerIsReadOnlyForNode(t *testing.T) {
	n := newNodeWithFiles(t)
	for want := 1; want <= 2; want++ { // the first pull makes root the file's owner, and the second must still link it
		if linked := n.pullLayer(); linked != want || n.copies != 0 {
			t.Fatalf("layer was hard-linked %d times and copied %d times; want %d hard links and no copies",
				linked, n.copies, want)
		}
	}

	blob, err := os.Open(n.blob)
	n.must(err)
	defer func() { _ = blob.Close() }()

	const script = `cat /dev/fd/3 >/dev/null && ! chmod 644 /dev/fd/3 && ! (echo >>/dev/fd/3)`
	asNode := exec.CommandContext(t.Context(), "sh", "-c", script)
	asNode.Dir = "/"
	asNode.ExtraFiles = []*os.File{blob}
	asNode.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nodeUser, Gid: nodeUser}}
	if out, err := asNode.CombinedOutput(); err != nil {
		t.Errorf("access check as the node's user failed: %v; want the blob to be read-only\n%s", err, out)
	}
}

// The snapshotter copies a layer if a hard link would be unsafe or cannot be created.
func TestSystemHardLinkFallsBackToCopy(t *testing.T) {
	openForWriting := func(n *nodeWithFiles) *os.File {
		f, err := os.OpenFile(n.blob, os.O_RDWR, 0)
		n.must(err)
		n.t.Cleanup(func() { _ = f.Close() })
		return f
	}

	for name, prepare := range map[string]func(n *nodeWithFiles){
		"open for writing": func(n *nodeWithFiles) { openForWriting(n) },
		"mapped for writing": func(n *nodeWithFiles) {
			f := openForWriting(n)
			// The mapping is read-only, but mprotect could make it writable later.
			mapping, err := unix.Mmap(int(f.Fd()), 0, 1, unix.PROT_READ, unix.MAP_SHARED)
			n.must(err)
			n.t.Cleanup(func() { _ = unix.Munmap(mapping) })
			n.must(f.Close())
		},
		"truncated": func(n *nodeWithFiles) { n.must(os.Truncate(n.blob, 4096)) },
		"evicted":   func(n *nodeWithFiles) { n.must(os.Remove(n.blob)) },
		"FIFO": func(n *nodeWithFiles) {
			n.must(os.Remove(n.blob))
			n.must(unix.Mkfifo(n.blob, 0o444))
			n.must(os.Chown(n.blob, nodeUser, nodeUser))
		},
		"not stored": func(n *nodeWithFiles) {
			serve := n.serve
			n.serve = func(ctx context.Context, q p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
				if q.HardLink {
					return iotest.ErrReader(io.ErrUnexpectedEOF), nil
				}
				return serve(ctx, q, image)
			}
		},
		"on another mount": func(n *nodeWithFiles) {
			n.must(unix.Mount(n.dataDir, n.dataDir, "", unix.MS_BIND, ""))
			n.t.Cleanup(func() { n.must(unix.Unmount(n.dataDir, unix.MNT_DETACH)) })
			serve := n.serve
			n.serve = func(ctx context.Context, q p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
				if q.HardLink {
					n.t.Error("snapshotter requested a hard link across mounts; want it to start copying immediately")
				}
				return serve(ctx, q, image)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNodeWithFiles(t)
			prepare(n)
			if linked := n.pullLayer(); linked != 0 || n.copies != 1 {
				t.Errorf("layer was hard-linked %d times and copied %d times; want no hard links and 1 copy",
					linked, n.copies)
			}
		})
	}
}

// A compromised node must not be able to trick the snapshotter, which runs as root, into modifying another file.
func TestSystemHardLinkDoesNotModifyUnrelatedFiles(t *testing.T) {
	hardLinkTo := func(user int, mode os.FileMode) func(*nodeWithFiles) string {
		return func(n *nodeWithFiles) string {
			victim := n.moveAway(n.blob)
			n.must(os.Chown(victim, user, otherUser))
			n.must(os.Chmod(victim, mode))
			n.must(os.Link(victim, n.blob))
			return victim
		}
	}

	for name, attack := range map[string]func(n *nodeWithFiles) (victim string){
		"symlink": func(n *nodeWithFiles) string {
			victim := n.moveAway(n.blob)
			n.must(os.Symlink(victim, n.blob))
			return victim
		},
		"symlinked parent": func(n *nodeWithFiles) string {
			dir := n.moveAway(filepath.Dir(n.blob))
			n.must(os.Symlink(dir, filepath.Dir(n.blob)))
			return filepath.Join(dir, filepath.Base(n.blob))
		},
		"another user's file": hardLinkTo(otherUser, 0o444),
		"root-owned file":     hardLinkTo(0, 0o444),
		"node's private file": hardLinkTo(nodeUser, 0o600),
		"root-owned file in shared directory": func(n *nodeWithFiles) string {
			n.must(os.Chown(n.dataDir, 0, nodeUser))
			n.must(os.Chmod(n.dataDir, 0o770))
			return hardLinkTo(0, 0o444)(n)
		},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNodeWithFiles(t)
			victim := attack(n)
			before := n.stat(victim)

			n.pullLayer()
			after := n.stat(victim)
			after.Atim = before.Atim
			if after != before {
				t.Errorf("pull changed the victim file's metadata from %+v to %+v; want it unchanged", before, after)
			}
		})
	}
}
