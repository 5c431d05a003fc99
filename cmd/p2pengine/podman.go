package main

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"net/http"
	"net/url"
	"runtime"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// libpod is the path prefix of Podman's native API. The driver uses this API because the Docker-compatible API prepends
// docker.io to image names.
const libpod = "/v4.0.0/libpod"

type podman struct{ *dockerAPI }

func (podman) name() string { return "podman" }

func (p podman) describe(ctx context.Context, m engineconfig.Mirror) (setup, error) {
	var info struct {
		Store      struct{ GraphRoot string }
		Registries json.RawMessage
	}
	if err := p.get(ctx, libpod+"/info", &info); err != nil {
		return setup{}, err
	}
	noMirror := isInactive(knownEngine(p.name()).CheckPodmanRegistries(info.Registries, m))
	return setup{storageDir: info.Store.GraphRoot, noMirror: noMirror}, nil
}

func (podman) names(_ setup, repo oci.Repository) []string { return []string{repo.String()} }

func (p podman) inspect(ctx context.Context, name string) (image, error) {
	var response struct {
		ID, Digest, Architecture string
		RepoDigests, RepoTags    []string
	}
	err := p.get(ctx, libpod+"/images/"+name+"/json", &response)
	if isNotFound(err) {
		return image{}, nil
	}

	i := image{id: response.ID, name: name, repoDigests: response.RepoDigests, repoTags: response.RepoTags}
	i.digest, _ = oci.ParseDigest(response.Digest)
	i.mayBeForeign = response.Architecture != runtime.GOARCH
	return i, err
}

// listTags uses no filters, because Podman 4 lists only the images that match all of them.
func (p podman) listTags(ctx context.Context, _ []oci.Image) ([]string, error) {
	return p.imageTags(ctx, libpod+"/images/json", nil)
}

// pull pulls the image under a temporary name (see grantName), then replaces that name with a tag such as
// pullonce-9c1e0f3a77b2.
//
// The tag is needed because Podman resolves repository@digest only if the image has a name in that repository, and the
// Podman API cannot add a digest reference.
func (p podman) pull(ctx context.Context, s setup, wanted oci.Image, grant string) error {
	creds, err := json.Marshal(map[string]string{"username": "p2pengine", "password": grant})
	if err != nil {
		return err
	}

	name := s.grantName(wanted)
	query := url.Values{"reference": {name}, "tlsVerify": {"false"}, "quiet": {"true"}}
	header := http.Header{"X-Registry-Auth": {base64.URLEncoding.EncodeToString(creds)}}
	if err := p.post(ctx, libpod+"/images/pull", query, header); err != nil {
		return err
	}

	if err := p.tag(ctx, image{id: name}, wanted.Repository.String(), ownTag(wanted)); err != nil {
		return err
	}

	query = url.Values{
		"repo": {p2pengineapi.GrantName(s.registry, wanted.Repository) + "@" + wanted.Digest.Algorithm()},
		"tag":  {wanted.Digest.Hex()},
	}
	return p.post(ctx, libpod+"/images/"+name+"/untag", query, nil)
}

const ownTagPrefix = "pullonce-"

func ownTag(i oci.Image) string { return ownTagPrefix + i.Digest.Hex()[:12] }

// findPulled verifies the digest, because the tag contains only a part of it, and users can move the tag.
func (p podman) findPulled(ctx context.Context, _ setup, wanted oci.Image) (image, error) {
	found, err := p.inspect(ctx, wanted.Repository.String()+":"+ownTag(wanted))
	if err != nil || !slices.Contains(found.repoDigests, wanted.String()) {
		return image{}, err
	}
	return found, nil
}

func (p podman) tag(ctx context.Context, i image, name, tag string) error {
	return p.post(ctx, libpod+"/images/"+i.id+"/tag", url.Values{"repo": {name}, "tag": {tag}}, nil)
}

// wasPulled recognizes only images that p2pengine has pulled, such as the version that a rollback replaced. Podman's
// event log cannot identify other pulls, because it also records a pull whenever a container uses a local image.
func (podman) wasPulled(_ context.Context, i image) bool {
	return slices.ContainsFunc(i.repoTags, func(name string) bool { return strings.Contains(name, ":"+ownTagPrefix) })
}
