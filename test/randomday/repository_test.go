package randomday

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	storyTag = "stable"
	// warmTimeout is how long the hosts may take to preload an image before the command counts as failed.
	warmTimeout = 20 * time.Second
)

// A part is one of an image's manifests or blobs.
type part string

const (
	index     part = "index"
	manifest  part = "manifest"
	config    part = "config"
	baseLayer part = "base" // the same in all versions of a repository
	topLayer  part = "layer"
)

var allParts = []part{index, manifest, config, baseLayer, topLayer}

// An image is the content of a version.
type image struct {
	number  int
	digests map[part]oci.Digest
	raw     []byte // the index
}

// A repository performs the steps of one story on the real farm and on the model, and compares the results.
type repository struct {
	model
	world      *world
	name       string
	lastTagged *version            // the version that "restore" tags again
	tokens     map[string][]string // each user's Authorization header
	story      []step
	hasFailed  bool
}

// isRegistryChange reports whether s is a step that changeRegistry performs.
func (s step) isRegistryChange() bool {
	return slices.Contains([]string{"push", "revert", "delete", "restore", "public", "private", "exclusive"}, s.verb)
}

// perform performs a step that affects only this repository. It returns an error if a command fails.
func (r *repository) perform(s step) error {
	r.story = append(r.story, s)
	defer r.timePassed()

	switch {
	case s.version > len(r.versions):
		return fmt.Errorf("version %d has not been pushed", s.version)
	case s.isRegistryChange():
		r.changeRegistry(s)
		return nil
	case s.verb == "pull":
		r.pull(s)
		return nil
	case s.verb == "run":
		return r.run(s)
	}

	r.farmMayHaveRead()
	err := r.runCommand(s)
	r.story[len(r.story)-1].fails = err != nil
	if err != nil && r.farm.hasUplink && s.version == 0 {
		r.mayHaveSeenTag()
	}
	return err
}

func (r *repository) changeRegistry(s step) {
	registry := r.world.Hub
	switch s.verb {
	case "push":
		r.versions = append(r.versions, &version{image: r.upload(len(r.versions) + 1)})
		r.setTag(r.versions[len(r.versions)-1])
	case "revert":
		r.setTag(r.versions[max(s.version, 1)-1])
	case "restore":
		r.setTag(r.lastTagged)
	case "delete":
		r.tagged = nil
		testfarm.NoError(r.world.t, registry.DeleteTag(r.name, storyTag))
	default:
		r.setVisibility(visibility(s.verb))
	}
}

func (r *repository) setVisibility(v visibility) {
	registry := r.world.Hub
	switch v {
	case public:
		registry.SetPublic(r.name)
	case private:
		registry.SetReaders(r.name, reader, testfarm.FarmUser)
	case exclusive:
		registry.SetReaders(r.name, reader)
	}

	// The model does not cover tokens that outlive a change. See "Images that used to be public" in docs/security.md.
	registry.RevokeTokens()
	r.visibilityChanged(v)
}

func (r *repository) setTag(v *version) {
	r.tagged = v
	r.lastTagged = v
	_, err := r.world.Hub.PutManifest(r.name, storyTag, oci.MediaTypeOCIIndex, v.raw)
	testfarm.NoError(r.world.t, err)
}

// upload adds an image's blobs and its platform manifest to the registry.
func (r *repository) upload(number int) image {
	t := r.world.t
	digests := map[part]oci.Digest{}
	putBlob := func(p part, mediaType, content string) oci.Descriptor {
		digests[p] = testfarm.PutData(t, r.world.Farm, r.name, []byte(content))
		return oci.Descriptor{MediaType: mediaType, Digest: digests[p], Size: int64(len(content))}
	}

	const layerType = "application/vnd.oci.image.layer.v1.tar"
	id := fmt.Sprint(r.name, " version ", number)
	child := testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, map[string]any{
		"config": putBlob(config, "application/vnd.oci.image.config.v1+json", fmt.Sprintf(`{"author":%q}`, id)),
		"layers": []oci.Descriptor{
			putBlob(baseLayer, layerType, "base layer of "+r.name),
			putBlob(topLayer, layerType, "top layer of "+id),
		},
	})
	_, err := r.world.Hub.PutManifest(r.name, "", child.MediaType, child.Raw)
	testfarm.NoError(t, err)

	top := testfarm.ManifestOf(t, oci.MediaTypeOCIIndex, map[string]any{
		"manifests": []oci.Descriptor{{MediaType: child.MediaType, Digest: child.Digest, Size: int64(len(child.Raw))}},
	})
	digests[manifest] = child.Digest
	digests[index] = top.Digest
	return image{number, digests, top.Raw}
}

// versionOf returns the version whose index has the digest d, or nil.
func (r *repository) versionOf(d oci.Digest) *version {
	for _, v := range r.versions {
		if v.digests[index] == d {
			return v
		}
	}
	return nil
}

// runCommand sends the same requests as the p2pctl command, and updates the model if they succeed.
func (r *repository) runCommand(s step) error {
	tag := r.name + ":" + storyTag
	name := tag
	if s.version > 0 {
		name += "@" + r.versions[s.version-1].digests[index].String()
	}

	switch s.verb {
	case "warm":
		return r.warm(name, imageapi.Request{})
	case "keep":
		if err := r.warm(tag, imageapi.Request{FollowPins: true}); err != nil {
			return err
		}
		return r.send(imageapi.SetKeep, tag, imageapi.Request{}, func(_ imageapi.Result, v *version) {
			r.isKept = true
			v.mayBeKept = true
		})
	case "unkeep":
		return r.send(imageapi.Unkeep, tag, imageapi.Request{}, func(imageapi.Result, *version) { r.unkept() })
	case "pin":
		return r.pin(name)
	case "unpin":
		return r.send(imageapi.Unpin, tag, imageapi.Request{}, func(imageapi.Result, *version) { r.unpinned() })
	case "rollback":
		return r.rollBack(tag)
	case "block":
		return r.send(imageapi.SetBlock, name, imageapi.Request{Reason: "test"}, func(out imageapi.Result, _ *version) {
			r.blocked(r.versionOf(out.Blocks[0].Digest), out.Blocks[0].Incomplete)
		})
	case "unblock":
		return r.send(imageapi.Unblock, name, imageapi.Request{}, func(out imageapi.Result, _ *version) {
			r.versionOf(out.Blocks[0].Digest).blocked = nil
		})
	case "rm":
		if s.version > 0 { // with a tag, the command would also forget the tag's digest
			name = strings.Replace(name, ":"+storyTag, "", 1)
		}
		return r.send(imageapi.Remove, name, imageapi.Request{}, func(_ imageapi.Result, v *version) { r.removed(v) })
	}
	return fmt.Errorf("unknown verb %q", s.verb)
}

// send sends a command for the named image to a running server. If the command succeeds, send calls done with the
// result and the version that it concerns, if any.
func (r *repository) send(
	c imageapi.Command, name string, q imageapi.Request, done func(imageapi.Result, *version),
) error {
	q.Images = []string{name}
	server := r.world.hosts[r.world.runningHosts()[0]]
	out, err := server.Admin().RunImageCommand(r.world.t.Context(), c, q)
	if err != nil {
		return err
	}

	var v *version
	if len(out.Images) > 0 {
		v = r.versionOf(out.Images[0].Name.Digest)
	}
	done(out.Result, v)
	return nil
}

func (r *repository) warm(name string, q imageapi.Request) error {
	byTag := !strings.Contains(name, "@")
	q.TTLSeconds = (24 * time.Hour).Seconds()

	var warming *version
	if err := r.send(imageapi.Warm, name, q, func(_ imageapi.Result, v *version) { warming = v }); err != nil {
		return err
	}

	name = r.name + "@" + warming.digests[index].String()
	for deadline := time.Now().Add(warmTimeout); time.Now().Before(deadline); time.Sleep(time.Second) {
		ready := 0
		err := r.send(imageapi.Progress, name, imageapi.Request{}, func(out imageapi.Result, _ *version) {
			ready = out.Ready()
		})
		if err != nil {
			return err
		}
		if ready == len(r.world.runningHosts()) {
			r.warmed(warming, byTag)
			return nil
		}
	}

	return fmt.Errorf("the hosts did not preload %s within %v", name, warmTimeout)
}

func (r *repository) pin(name string) error {
	return r.send(imageapi.SetPin, name, imageapi.Request{}, func(_ imageapi.Result, v *version) { r.pinnedTo(v) })
}

func (r *repository) rollBack(tag string) error {
	var name string
	err := r.send(imageapi.Previous, tag, imageapi.Request{}, func(out imageapi.Result, _ *version) {
		name = out.Images[0].Name.String()
	})
	if err != nil {
		return err
	}

	if err := r.warm(name, imageapi.Request{}); err != nil {
		return err
	}
	return r.pin(name)
}

// run makes an agent report a container until the story ends. The agent does not pull the image.
func (r *repository) run(s step) error {
	engine := r.world.engines[s.host]
	if engine == nil || s.version == 0 {
		return errors.New("a container needs a version and an agent")
	}

	v := r.versions[s.version-1]
	name := oci.Image{
		Repository: oci.Repository{Upstream: oci.DockerHub, Path: r.name},
		Digest:     v.digests[cmp.Or(s.part, index)],
	}
	engine.Change(func(report *p2pengineapi.Report) { report.Running[name] = 1 })
	v.isRunning = true
	return nil
}

// pull requests an image and checks each response. Like a hostile client, it continues after a part is refused.
func (r *repository) pull(s step) {
	if r.farm.hasUplink { // in an outage, the client presents its previous token
		r.tokens[s.user] = testfarm.BearerOf(r.world.t, r.world.Farm, s.user, r.name)
	}

	var v *version
	if s.version == 0 {
		v = r.resolveTag(s)
	} else {
		v = r.versions[s.version-1]
	}

	complete := v
	if s.host < servers || s.part != "" { // a server may be off when another host needs the image
		complete = nil
	}

	for _, p := range allParts {
		if v == nil || p != cmp.Or(s.part, p) {
			continue
		}

		reply := r.get(s, p, v.digests[p].String())
		got := outcomeOf(reply)
		if want := cmp.Or(s.want, r.verdict(s, v, p)); want != either && got != want {
			r.fail("GET %s of v%d = %d %.200s; want it to be %s", p, v.number, reply.Status, reply.Body, want)
		}
		if got == refused {
			complete = nil
			continue
		}

		r.servedPart(v, p)
		if reply.Sum != v.digests[p].Hex() {
			r.fail("GET %s of v%d returned data with the digest %s", p, v.number, reply.Sum)
		}
	}

	r.pulled(s.version == 0, s.user, complete)
}

// resolveTag requests the tag and checks the response. It returns the version, or nil if the tag was refused.
func (r *repository) resolveTag(s step) *version {
	reply := r.get(s, index, storyTag)
	got := outcomeOf(reply)
	v := r.versionOf(testfarm.Sum256(reply.Body))

	answers := r.tagAnswers(s.user)
	var allowed []string
	isAllowed := false
	for answer := range answers {
		want := refused
		if answer != nil {
			want = r.verdict(s, answer, index)
		}

		if want != served {
			allowed = append(allowed, "an error")
			isAllowed = isAllowed || got == refused
		}
		if want != refused {
			allowed = append(allowed, fmt.Sprint("v", answer.number))
			isAllowed = isAllowed || v == answer
		}
	}

	result := fmt.Sprintf("%d %.200s", reply.Status, reply.Body)
	if v != nil {
		result = fmt.Sprint("v", v.number)
	}

	if !isAllowed {
		slices.Sort(allowed)
		r.fail("GET tag = %s; want one of %q", result, slices.Compact(allowed))
	}
	if got != cmp.Or(s.want, got) {
		r.fail("GET tag = %s; want it to be %s", result, s.want)
	}
	return v
}

func (r *repository) get(s step, p part, reference string) testfarm.Reply {
	header := slices.Concat(testfarm.AcceptAll, r.tokens[s.user])
	kind := "/blobs/"
	if p == index || p == manifest {
		kind = "/manifests/"
	}
	r.world.requests.Add(1)
	return r.world.hosts[s.host].Request(r.world.t.Context(), http.MethodGet, r.name+kind+reference, header...)
}

func outcomeOf(reply testfarm.Reply) outcome {
	if reply.Status == http.StatusOK && reply.Err == nil {
		return served
	}
	return refused
}

// fail reports the first violation in a story. Later ones are likely to be its consequences.
func (r *repository) fail(format string, args ...any) {
	if r.hasFailed {
		return
	}
	r.hasFailed = true

	steps := make([]string, len(r.story))
	for i, s := range r.story {
		steps[i] = s.String()
	}
	r.world.t.Errorf("%s in the last step of this story, with seed %d: %s\n"+
		"go test ./test/randomday -run TestModelStoryFlag -count 10 -seed %[2]d -story '%[4]s: %s'",
		time.Now().Format(time.TimeOnly), r.world.seed, fmt.Sprintf(format, args...), r.name, strings.Join(steps, "; "))
}
