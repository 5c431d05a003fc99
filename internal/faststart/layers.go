// Package faststart sends layers to the snapshotter of this host, which mounts them instead of unpacking them. It
// checks access as for a pull, and leaves the making of unpacked layers to package unpack. A Sender is safe for
// concurrent use.
package faststart

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/faststart/unpack"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/pulls/recorder"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/lru"
)

// The snapshotter of p2pengine gets no credential from its engine, so it reads a repository with the credential of the
// last client on this host that read a manifest there. That client was its engine, a moment earlier.
const (
	maxLogins     = 1024
	loginLifetime = 10 * time.Minute
)

// Parts are what a Sender uses of other packages.
type Parts struct {
	Names  oci.Names
	Listen []string // the addresses of the node's registry, as host:port
	// Exclude lists the repositories that the engine must unpack itself.
	Exclude []string
	// Allow authorizes a request as the node's registry does.
	Allow    func(context.Context, auth.Request) error
	Mirror   *mirror.Mirror
	Unpacker *unpack.Unpacker
	Pulls    *recorder.Recorder
}

// A Sender serves the snapshotter of this host.
type Sender struct {
	parts  Parts
	logins *lru.Cache[oci.Repository, auth.Caller]
}

// NewSender returns a Sender that knows no login yet.
func NewSender(parts Parts) *Sender {
	return &Sender{parts: parts, logins: lru.New[oci.Repository, auth.Caller](maxLogins, loginLifetime)}
}

// RememberLogin notes which client on this host has read a manifest of repo, for SendLayer.
func (s *Sender) RememberLogin(repo oci.Repository, c auth.Caller) { s.logins.Set(repo, c) }

// SendLayer sends the unpacked form of a layer to the snapshotter of this host, or the original with q.Original. With
// q.HardLink it only stores the unpacked form on this node, and writes newlines as a sign of progress. It calls begin
// as soon as it knows what it will send, and writes the bytes to the returned writer. An error before that call means
// that the layer has no unpacked form, or that this host may not read it from the repository.
func (s *Sender) SendLayer(
	ctx context.Context, q p2pengineapi.LayerQuery, begin func(p2pengineapi.Layer) io.Writer,
) error {
	if !q.Original && s.excludes(q.Image) {
		return fmt.Errorf("%w: the repository is excluded by fast_start.exclude", oci.ErrNotFound)
	}
	image, err := s.parsePulled(q.Image)
	if err != nil {
		return err
	}
	repo := image.Repository
	caller, _ := s.logins.Get(repo)
	caller.Local, caller.Arrived = true, time.Now()
	ctx = mirror.WithRequest(ctx, caller)
	size, err := s.authorizeLayer(ctx, repo, q.Digest)
	if err != nil {
		return err
	}

	if q.Original {
		return copyBlob(ctx, begin(p2pengineapi.Layer{Digest: q.Digest, Size: size}), func() (mirror.Blob, error) {
			return s.parts.Mirror.Blob(ctx, repo, q.Digest, false)
		})
	}
	// The original of a mounted layer is exempt, because other images may share the snapshot.
	if err := s.parts.Mirror.CheckBlocked(repo, image.Digest); err != nil {
		return err
	}
	unpacked, err := s.parts.Unpacker.Find(ctx, repo, q.Digest, size)
	if err != nil {
		return err
	}
	done := s.parts.Pulls.Unpacked(repo, q.Digest, unpacked.Digest)
	w := begin(unpacked)
	if q.HardLink {
		progress := func() { _, _ = io.WriteString(w, "\n") } // a lost client ends ctx
		err = s.parts.Mirror.StoreUnpackedLayer(ctx, unpacked.Digest, unpacked.Size, progress)
	} else {
		err = copyBlob(ctx, w, func() (mirror.Blob, error) {
			return s.parts.Mirror.UnpackedLayer(ctx, unpacked.Digest, unpacked.Size)
		})
	}
	if err != nil {
		done(recorder.Response{Result: pulls.Cancelled, Err: err}) // the pull falls back to the original layer
		return err
	}
	done(recorder.Response{Result: pulls.OK, Bytes: unpacked.Size})
	return nil
}

// LayerMounted records that the snapshotter of this host has mounted a layer.
func (s *Sender) LayerMounted(q p2pengineapi.LayerQuery) {
	if image, err := s.parsePulled(q.Image); err == nil {
		s.parts.Pulls.Mounted(image.Repository, q.Digest)
	}
}

// excludes reports whether the engine must unpack an image itself. An agent in a pod needs that for its
// own image: after new tokens, a mounted layer starts no container until the agent has confirmed it.
func (s *Sender) excludes(name string) bool {
	image, err := s.parts.Names.Image(name)
	if err != nil {
		return false
	}
	return slices.ContainsFunc(s.parts.Exclude, func(text string) bool {
		excluded, err := s.parts.Names.Image(text)
		return err == nil && excluded.Repository == image.Repository
	})
}

// authorizeLayer returns the size of a layer, if repo has it and the client of ctx may read it.
func (s *Sender) authorizeLayer(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error) {
	if caller := auth.CallerOf(ctx); !caller.Granted {
		read := auth.Request{Caller: caller, Repository: repo, Action: auth.Read, Target: auth.Target{Blob: d}}
		if err := s.parts.Allow(ctx, read); err != nil {
			return 0, err
		}
	}
	return s.parts.Mirror.StatBlob(ctx, repo, d)
}

// parsePulled returns the farm's name of an image that an engine on this host pulls.
func (s *Sender) parsePulled(image string) (oci.Image, error) {
	address, rest, _ := strings.Cut(image, "/")
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return s.parts.Names.Image(image)
	}
	ip, _ := netip.ParseAddr(host)
	isLoopback := host == "localhost" || ip.IsLoopback()
	isOwnPort := slices.ContainsFunc(s.parts.Listen, func(listen string) bool {
		return strings.HasSuffix(listen, ":"+strings.TrimPrefix(port, "0"))
	})
	switch {
	case !isOwnPort: // another registry, which must not name this node's repositories
	case p2pengineapi.IsGrantAddress(address):
		image = p2pengineapi.GrantPath(rest)
	case isLoopback:
		image = rest
	case host == s.parts.Names.HostedPrefix:
		image = host + "/" + rest
	}
	return s.parts.Names.Image(image)
}

// copyBlob writes the blob that open returns to w.
func copyBlob(ctx context.Context, w io.Writer, open func() (mirror.Blob, error)) error {
	b, err := open()
	if err != nil {
		return fmt.Errorf("open the layer: %w", err)
	}
	defer func() { _ = b.Close() }()
	if b.Size() == 0 {
		return nil
	}
	if err := b.Ready(ctx, []mirror.Span{{N: b.Size()}}); err != nil {
		return err
	}
	return b.WriteRange(ctx, w, 0, b.Size())
}
