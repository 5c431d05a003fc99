// Package faststart serves unpacked layers to this host's snapshotter, which mounts them directly.
//
// Start with [Sender.SendLayer]. A [Sender] applies the same access checks as a pull, and is safe for concurrent use.
// Package unpack creates the unpacked layers.
package faststart

import (
	"context"
	"fmt"
	"io"
	"net"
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

// Limits for the credentials cache. The engine does not pass credentials to the snapshotter, so the Sender reuses the
// credentials from the last local manifest request for the repository. That request normally comes from the engine
// itself.
const (
	maxCachedCredentials = 1024
	credentialsTTL       = 10 * time.Minute
)

// Deps holds the dependencies of a Sender.
type Deps struct {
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

// A Sender sends layers to this host's snapshotter.
type Sender struct {
	deps        Deps
	naming      p2pengineapi.Naming
	credentials *lru.Cache[oci.Repository, auth.Caller]
}

// NewSender returns a Sender with no cached credentials.
func NewSender(deps Deps) *Sender {
	credentials := lru.New[oci.Repository, auth.Caller](maxCachedCredentials, credentialsTTL)
	return &Sender{deps: deps, naming: p2pengineapi.NewNaming(deps.Names, deps.Listen), credentials: credentials}
}

// CacheCredentials saves the credentials from a local manifest request for repo, so that SendLayer can reuse them.
func (s *Sender) CacheCredentials(repo oci.Repository, c auth.Caller) { s.credentials.Set(repo, c) }

// SendLayer sends an unpacked layer to this host's snapshotter, or the original layer if q.Original is set. If
// q.HardLink is set, it stores the unpacked layer on this node instead, and writes only newlines to signal progress.
//
// The begin callback receives the layer's description and returns the writer for its data. If SendLayer fails before
// calling begin, either the requested form of the layer is unavailable or access was denied.
func (s *Sender) SendLayer(
	ctx context.Context, q p2pengineapi.LayerQuery, begin func(p2pengineapi.Layer) io.Writer,
) error {
	image, err := s.parsePulled(q.Image)
	if err != nil {
		return err
	}

	repo := image.Repository
	if !q.Original && s.excludes(repo) {
		return fmt.Errorf("%w: the repository is excluded by fast_start.exclude", oci.ErrNotFound)
	}

	caller, _ := s.credentials.Get(repo)
	caller.Local = true
	caller.Arrived = time.Now()
	ctx = mirror.WithRequest(ctx, caller)

	size, err := s.authorizeLayer(ctx, repo, q.Digest)
	if err != nil {
		return err
	}

	if q.Original {
		return copyBlob(ctx, begin(p2pengineapi.Layer{Digest: q.Digest, Size: size}), func() (mirror.Blob, error) {
			return s.deps.Mirror.Blob(ctx, repo, q.Digest, false)
		})
	}

	// Reject a blocked image only when sending an unpacked layer. An original layer must remain available, because
	// other images that share the mounted snapshot may still need it.
	if err := s.deps.Mirror.CheckBlocked(repo, image.Digest); err != nil {
		return err
	}
	unpacked, err := s.deps.Unpacker.Find(ctx, repo, q.Digest, size)
	if err != nil {
		return err
	}

	done := s.deps.Pulls.Unpacked(repo, q.Digest, unpacked.Digest)
	w := begin(unpacked)
	if q.HardLink {
		progress := func() { _, _ = io.WriteString(w, "\n") } // ignore errors: a client disconnect cancels ctx
		err = s.deps.Mirror.StoreUnpackedLayer(ctx, unpacked.Digest, unpacked.Size, progress)
	} else {
		err = copyBlob(ctx, w, func() (mirror.Blob, error) {
			return s.deps.Mirror.UnpackedLayer(ctx, unpacked.Digest, unpacked.Size)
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
		s.deps.Pulls.Mounted(image.Repository, q.Digest)
	}
}

// excludes reports whether repo is excluded from fast start, so that the engine must unpack its images.
//
// An agent that runs in a pod must exclude its own image. After a token rotation, mounted layers are unusable until the
// agent has verified them, so the agent would have to be running before its own container could start.
func (s *Sender) excludes(repo oci.Repository) bool {
	return slices.ContainsFunc(s.deps.Exclude, func(text string) bool {
		excluded, err := s.deps.Names.Image(text)
		return err == nil && excluded.Repository == repo
	})
}

// authorizeLayer verifies that repo contains layer d and that the client in ctx may read it. It returns the layer's
// size.
func (s *Sender) authorizeLayer(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error) {
	if caller := auth.CallerOf(ctx); !caller.Granted {
		read := auth.Request{Caller: caller, Repository: repo, Action: auth.Read, Target: auth.Target{Blob: d}}
		if err := s.deps.Allow(ctx, read); err != nil {
			return 0, err
		}
	}
	return s.deps.Mirror.StatBlob(ctx, repo, d)
}

// parsePulled converts the image name used by a local engine to the image's name in the farm. It removes an address
// only if this node listens there, because any local user could serve a private image's manifest on another address.
func (s *Sender) parsePulled(image string) (oci.Image, error) {
	address, rest, _ := strings.Cut(image, "/")
	host, port, _ := net.SplitHostPort(address)
	plainAddress := net.JoinHostPort(host, strings.TrimPrefix(port, "0")) // without a grant name's leading zero

	switch {
	case s.naming.IsListener(address):
		image = rest
	case p2pengineapi.IsGrantAddress(address) && s.naming.IsListener(plainAddress):
		image = p2pengineapi.GrantPath(rest)
	case host == s.deps.Names.HostedPrefix && s.naming.IsListener("localhost:"+port):
		image = host + "/" + rest
	}

	return s.deps.Names.Image(image)
}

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
