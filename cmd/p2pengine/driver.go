package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/distribution/reference"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/filestat"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// A driver wraps one container engine's API. The worker calls pull concurrently with the other methods.
type driver interface {
	// name returns the value for p2pengineapi.Report.Engine.
	name() string
	// describe queries the engine's configuration. The call can take about a second.
	describe(ctx context.Context, m engineconfig.Mirror) (setup, error)
	// names returns the engine's user-facing names for repo.
	names(s setup, repo oci.Repository) []string
	// inspect looks up an image by name or ID. If the image is not found, the result has an empty ID.
	inspect(ctx context.Context, name string) (image, error)
	// listTags returns the names of the engine's tags. It may omit names that cannot refer to any of the pins,
	// and may repeat names. After an error, it returns the names that it has found.
	listTags(ctx context.Context, pins []oci.Image) ([]string, error)
	containers(ctx context.Context) ([]container, error)
	// pull makes the engine pull an image from the node, and blocks until the image is unpacked.
	pull(ctx context.Context, s setup, wanted oci.Image, grant string) error
	// findPulled looks up wanted under a name that only pull creates. The result is therefore the engine's own choice
	// for this host, whatever its architecture. If there is no such name, the result has an empty ID.
	findPulled(ctx context.Context, s setup, wanted oci.Image) (image, error)
	// tag tags an existing image as name:tag.
	tag(ctx context.Context, i image, name, tag string) error
	// wasPulled reports whether the tag i.name is known to have a pulled image rather than a local one.
	wasPulled(ctx context.Context, i image) bool
}

// setup holds the node and container engine settings that affect pulls.
type setup struct {
	registry   netip.AddrPort // the node's registry address
	naming     p2pengineapi.Naming
	storageDir string
	noMirror   bool
	// otherSnapshotter is true if the engine is known to use a snapshotter other than p2pengine's.
	otherSnapshotter bool
}

// An image is an entry in the engine's image store.
type image struct {
	id          string
	name        string     // the name or ID that was looked up
	repoDigests []string   // references of the form name@digest
	digest      oci.Digest // some engines report this even for an image with no names
	repoTags    []string   // references of the form name:tag; set only for Podman
	taggedAt    time.Time  // when the image last received a tag; set only for Docker
	// mayBeForeign is true if the image has another architecture than this host. It is also true if the architecture is
	// empty, which Docker 29 reports if it has only other platforms.
	mayBeForeign bool
}

type container struct {
	imageID   string
	imageName string // as specified when the container was created
}

// defaultSockets lists the default engine sockets. Docker comes first because Docker hosts also run containerd.
var defaultSockets = []string{"/run/docker.sock", "/run/containerd/containerd.sock", "/run/podman/podman.sock"}

// connectEngine returns the driver for the engine that listens on socket. If socket is "", it uses the first of
// defaultSockets that exists.
func connectEngine(ctx context.Context, socket, hostsDir string) (driver, error) {
	if socket == "" {
		i := slices.IndexFunc(defaultSockets, filestat.Exists)
		if i < 0 {
			return nil, fmt.Errorf("no container engine socket found at %s: start the engine, or set --engine-socket",
				strings.Join(defaultSockets, ", "))
		}
		socket = defaultSockets[i]
	}

	d, httpErr := connectDockerAPI(ctx, socket)
	if httpErr == nil {
		return d, nil
	}

	d, criErr := connectContainerd(ctx, socket, hostsDir)
	if criErr != nil {
		return nil, fmt.Errorf("cannot connect to an engine at %s: Docker or Podman API: %w; containerd CRI API: %w",
			socket, httpErr, criErr)
	}
	return d, nil
}

func knownEngine(name string) engineconfig.Engine {
	all := engineconfig.Engines()
	return all[slices.IndexFunc(all, func(e engineconfig.Engine) bool { return e.Name == name })]
}

// isInactive reports whether err indicates that the engine does not use the node. Other errors are inconclusive.
func isInactive(err error) bool { return errors.Is(err, engineconfig.ErrInactive) }

// grantName returns the alias that an engine uses to pull the image from the node. To pull this alias, the engine must
// use p2pengineapi.Order.Grant as its password.
func (s setup) grantName(i oci.Image) string {
	return p2pengineapi.GrantName(s.registry, i.Repository) + "@" + i.Digest.String()
}

func (s setup) isHosted(repo oci.Repository) bool { return repo.Upstream == s.naming.HostedPrefix }

// hostedAddress returns the address under which users pull hosted images, such as farm.internal:5000.
func (s setup) hostedAddress() string {
	return fmt.Sprintf("%s:%d", s.naming.HostedPrefix, s.registry.Port())
}

// localhost returns the node's address as it appears in image names.
func (s setup) localhost() string {
	if !hostnet.IsLocalhost(s.registry.Addr()) {
		return s.registry.String() // avoid localhost, where another user could listen and steal Order.Grant
	}
	return fmt.Sprintf("localhost:%d", s.registry.Port())
}

// farmName converts an engine's image name to the canonical name used by the farm, and drops the tag. If the node
// does not serve the repository, it keeps the engine's name. It returns the zero Image if name is not a valid image
// name, for example if it is an image ID.
func (s setup) farmName(name string) oci.Image {
	address, rest, _ := strings.Cut(name, "/")
	if p2pengineapi.IsGrantAddress(address) {
		name = p2pengineapi.GrantPath(rest)
	}

	parsed, _ := reference.ParseAnyReference(name)
	named, ok := parsed.(reference.Named)
	if !ok {
		return oci.Image{}
	}

	repo, match := s.naming.Resolve(reference.Domain(named), reference.Path(named))
	if match == p2pengineapi.Unrelated {
		var err error
		if repo, err = oci.ParseRepository(reference.Domain(named), reference.Path(named)); err != nil {
			return oci.Image{}
		}
	}

	_, digest, _ := strings.Cut(name, "@")
	d, _ := oci.ParseDigest(digest)
	return oci.Image{Repository: repo, Digest: d}
}

// digestsOf returns the image's canonical name@digest references. There are several if the image was pulled from
// multiple repositories, or if Podman lists both the index digest and the manifest digest.
func (s setup) digestsOf(i image) []oci.Image {
	var all []oci.Image
	for _, name := range i.repoDigests {
		if known := s.farmName(name); !known.Digest.IsZero() {
			all = append(all, known)
		}
	}
	return all
}
