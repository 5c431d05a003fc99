package main

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/distribution/reference"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

// docker is the driver for Docker. It supports both the classic and the containerd image store.
type docker struct {
	*dockerAPI
	containerdStore atomic.Bool // whether Docker uses the containerd image store, where image IDs are digests
}

func (*docker) name() string { return "docker" }

func (d *docker) describe(ctx context.Context, m engineconfig.Mirror) (setup, error) {
	var response json.RawMessage
	if err := d.get(ctx, "/info", &response); err != nil {
		return setup{}, err
	}

	var info struct {
		DockerRootDir string
		DriverStatus  [][2]string
	}
	if err := json.Unmarshal(response, &info); err != nil {
		return setup{}, err
	}

	s := setup{storageDir: info.DockerRootDir, noMirror: isInactive(knownEngine(d.name()).CheckDockerInfo(response, m))}
	d.containerdStore.Store(slices.Contains(info.DriverStatus,
		[2]string{"driver-type", "io.containerd.snapshotter.v1"}))

	ownContainerd := filestat.Exists(filepath.Join(info.DockerRootDir, "containerd", "daemon"))
	if d.containerdStore.Load() && !ownContainerd {
		s.storageDir = "/var/lib/containerd" // assume the default, because Docker does not report it
	}
	return s, nil
}

// names returns the names under which Docker may store repo. Use the first name to pull through the node. That name may
// be prefixed with the node's address, because most Docker releases support mirrors only for Docker Hub.
func (*docker) names(s setup, repo oci.Repository) []string {
	switch {
	case repo.Upstream == oci.DockerHub && !s.noMirror:
		return []string{repo.String()}
	case strings.Contains(repo.Upstream, ":"): // an upstream with a port cannot be part of an image path
		return []string{p2pengineapi.GrantName(s.registry, repo), repo.String()}
	}
	return []string{s.localhost() + "/" + repo.String(), repo.String()}
}

func (d *docker) inspect(ctx context.Context, name string) (image, error) {
	var response struct {
		ID, Architecture string
		RepoDigests      []string
		Metadata         struct{ LastTagTime time.Time }
	}
	err := d.get(ctx, "/images/"+name+"/json", &response)
	if isNotFound(err) {
		return image{}, nil
	}

	i := image{id: response.ID, name: name, repoDigests: response.RepoDigests, taggedAt: response.Metadata.LastTagTime}
	i.mayBeForeign = i.id != "" && response.Architecture != runtime.GOARCH
	if d.containerdStore.Load() {
		i.digest, _ = oci.ParseDigest(response.ID)
	}
	return i, err
}

// listTags uses filters, because Docker's containerd image store needs about 100 ms for each image that it lists.
//
// Before Docker 27.2.1, that store omits any image that lacks a compressed layer, for example after fast start. The
// result therefore includes the names that the running containers use.
func (d *docker) listTags(ctx context.Context, pins []oci.Image) ([]string, error) {
	filters, err := json.Marshal(map[string]any{"reference": aliasPatterns(pins)})
	if err != nil {
		return nil, err
	}
	tags, err := d.imageTags(ctx, "/images/json", url.Values{"filters": {string(filters)}})
	if err != nil {
		return nil, err
	}

	running, err := d.containers(ctx)
	for _, c := range running {
		if name, err := reference.ParseNormalizedNamed(c.imageName); err == nil {
			tags = append(tags, reference.FamiliarString(reference.TagNameOnly(name)))
		}
	}
	return tags, err
}

// aliasPatterns returns a set of path.Match patterns that match all aliases of the pins. An alias consists of an
// address, an optional upstream, and the path, which may omit "library/".
func aliasPatterns(pins []oci.Image) map[string]bool {
	patterns := map[string]bool{}
	for _, pin := range pins {
		name := pin.Repository.Path + ":" + pin.Tag
		for _, prefix := range []string{"*/", "*/*/"} {
			patterns[prefix+name] = true
			patterns[prefix+strings.TrimPrefix(name, "library/")] = true
		}
	}
	return patterns
}

// pull pulls the image directly under its final name. Unlike the other drivers, it cannot use a temporary alias,
// because Docker cannot add a name@digest reference to an existing image.
//
// If that name may refer to another platform afterwards, pull also pulls the grant name, and keeps it. The classic
// image store cannot change an existing name@digest reference, so the first pull fails in that case.
func (d *docker) pull(ctx context.Context, s setup, wanted oci.Image, grant string) error {
	pullAs := func(name string) error {
		query := url.Values{"fromImage": {name}, "tag": {wanted.Digest.String()}}
		return d.post(ctx, "/images/create", query, http.Header{"User-Agent": {p2pengineapi.UserAgent(grant)}})
	}

	usual := d.names(s, wanted.Repository)[0]
	pullErr := pullAs(usual)
	found, err := d.inspect(ctx, usual+"@"+wanted.Digest.String())
	if !found.mayBeForeign {
		return cmp.Or(pullErr, err)
	}
	return pullAs(p2pengineapi.GrantName(s.registry, wanted.Repository))
}

func (d *docker) findPulled(ctx context.Context, s setup, wanted oci.Image) (image, error) {
	found, err := d.inspect(ctx, s.grantName(wanted))
	if hasStatus(err, http.StatusBadRequest) {
		return image{}, nil // Docker 20.10 rejects names with an IPv6 address
	}
	return found, err
}

func (d *docker) tag(ctx context.Context, i image, name, tag string) error {
	return d.post(ctx, "/images/"+i.id+"/tag", url.Values{"repo": {name}, "tag": {tag}}, nil)
}
