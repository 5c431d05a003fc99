package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"runtime"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/engine/sigpolicy"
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

// pull pulls the image under the name that the signature policy requires, which is normally a temporary name (see
// grantName). It then adds a tag such as pullonce-9c1e0f3a77b2, and removes the temporary name.
//
// The tag is needed because Podman resolves repository@digest only if the image has a name in that repository, and the
// Podman API cannot add a digest reference.
func (p podman) pull(ctx context.Context, s setup, wanted oci.Image, grant string) error {
	policies, err := p.policies()
	if err != nil {
		return err
	}

	name := policies.nameToPull(s, wanted)
	isTemporary := name == s.grantName(wanted)
	if isTemporary {
		query := url.Values{"reference": {name}, "tlsVerify": {"false"}}
		err = p.pullWith(ctx, query, podmanLogin{Username: "p2pengine", Password: grant})
	} else {
		err = p.pullRealName(ctx, s, wanted.Repository, name, grant)
	}
	if err != nil {
		return err
	}

	if err := p.tag(ctx, image{id: name}, wanted.Repository.String(), ownTag(wanted)); err != nil || !isTemporary {
		return err
	}

	query := url.Values{
		"repo": {p2pengineapi.GrantName(s.registry, wanted.Repository) + "@" + wanted.Digest.Algorithm()},
		"tag":  {wanted.Digest.Hex()},
	}
	return p.post(ctx, libpod+"/images/"+name+"/untag", query, nil)
}

// pullRealName pulls name with Podman's own settings for its registry. Podman can present the grant only for a hosted
// image, because the node never asks for credentials as a mirror.
func (p podman) pullRealName(ctx context.Context, s setup, repo oci.Repository, name, grant string) error {
	query := url.Values{"reference": {name}}
	var grantErr error
	if s.isHosted(repo) {
		// Specify the address, because Podman would not send a single login to the location in registries.conf.
		login := podmanLogin{Username: "p2pengine", Password: p2pengineapi.Password(grant)}
		if grantErr = p.pullWith(ctx, query, map[string]podmanLogin{s.hostedAddress(): login}); grantErr == nil {
			return nil
		}
	}

	// Use root's credentials. A hosted image needs them with an external token service, which rejects grants.
	if err := p.pullWith(ctx, query, nil); err != nil {
		return fmt.Errorf("pull %s under Podman's signature policy: %w", name, cmp.Or(grantErr, err))
	}
	return nil
}

type podmanLogin struct {
	Username string `json:"username"`
	Password string `json:"password"`
}

// pullWith requests a pull. logins is a podmanLogin, a map from addresses to them, or nil for root's credentials.
func (p podman) pullWith(ctx context.Context, query url.Values, logins any) error {
	header := http.Header{}
	if logins != nil {
		encoded, err := json.Marshal(logins)
		if err != nil {
			return err
		}
		header.Set("X-Registry-Auth", base64.URLEncoding.EncodeToString(encoded))
	}

	query.Set("quiet", "true")
	return p.post(ctx, libpod+"/images/pull", query, header)
}

func (p podman) policies() (podmanPolicies, error) {
	return readPodmanPolicies(sigpolicy.Paths(knownEngine(p.name()).Dir))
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
	policies, err := p.policies()
	if err != nil {
		return err
	}
	if err := policies.checkTag(name, tag); err != nil {
		return err
	}
	return p.post(ctx, libpod+"/images/"+i.id+"/tag", url.Values{"repo": {name}, "tag": {tag}}, nil)
}

// wasPulled recognizes only images that p2pengine has pulled, such as the version that a rollback replaced. Podman's
// event log cannot identify other pulls, because it also records a pull whenever a container uses a local image.
func (podman) wasPulled(_ context.Context, i image) bool {
	return slices.ContainsFunc(i.repoTags, func(name string) bool { return strings.Contains(name, ":"+ownTagPrefix) })
}
