package hostedmodel

import (
	"context"
	"errors"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	hostedRepository = "farm.internal/team/app"
	bundleRepository = "farm.internal/team/signatures"
	basePath         = "library/base"
	baseRepository   = "docker.io/" + basePath
	baseTag          = "base" // the only tag in baseRepository

	// The retention rules are a smaller version of the sample in docs/hosted.md. They keep every version of archiveTag,
	// and apply the two limits to all other tags.
	archiveTag  = "lts"
	keepTags    = 2
	keepDigests = 2

	// period replaces the hours and days of hosted.gc_grace, keep_pulled_within and warm-up jobs, because idle nodes
	// use CPU time.
	period = 20 * time.Second
	// pollTime covers one poll of the plan, in which nodes follow keep rules and delete expired warm-up jobs.
	pollTime = 70 * time.Second
	// recoveryTime is how long nodes may take to notice that an outage has ended.
	recoveryTime = 15 * time.Second
	// stepTime is the pause after each step. It is longer than the default tag_ttl.
	stepTime = 2 * time.Second

	layerBytes = 2048
)

// A world holds the farm and the images of one story.
type world struct {
	memory
	t    *testing.T
	dir  string // holds the images' blobs
	seed uint64

	servers       int
	farm          *testfarm.Farm // replaced by each restore
	server, agent *testfarm.Node

	images    map[string]*images.Image // by name
	names     map[string]string        // by digest; a platform has a name such as "v1/arm64"
	tags      map[string]bool          // all tags that the story has mentioned
	published []string                 // images on Docker Hub, oldest first
	running   map[string]bool          // images that the agent's containers run
	archive   []byte                   // the last export of all hosted and imported images
	backups   backups
}

func startWorld(t *testing.T, seed uint64, story []step) *world {
	w := &world{
		removed:     map[string]bool{},
		deletedTags: map[string]bool{},
		gone:        map[string]bool{},
		lost:        map[string]bool{},
		orphans:     map[string]bool{},
		undone:      map[string]bool{},
		lostTags:    map[string]string{},
		versions:    map[string][]string{},
		t:           t,
		dir:         t.TempDir(),
		seed:        seed,
		images:      map[string]*images.Image{},
		names:       map[string]string{},
		tags:        map[string]bool{},
		running:     map[string]bool{},
		servers:     1,
	}
	if len(story) > 0 && story[0].verb == "servers" {
		w.servers = 3
	}
	w.startFarm()
	return w
}

// startFarm starts an empty farm with new node IDs. Its mock Docker Hub has the images that were published so far.
func (w *world) startFarm() {
	team, err := auth.ParsePattern("team/*")
	testfarm.NoError(w.t, err)

	keepAll := hosted.DefaultRule()
	keepAll.Match = team
	keepAll.KeepPulledWithin = period
	limited := keepAll
	limited.KeepTags = keepTags
	limited.KeepDigests = keepDigests
	keepAll.Tags = archiveTag

	w.seed += 1 << 32
	w.farm = testfarm.Start(w.t, testfarm.Options{
		Servers: w.servers,
		Agents:  1,
		Seed:    w.seed,
		Change: func(_ int, c *node.Config) {
			c.Hosted.Grace = period
			c.Hosted.Retention = []hosted.Rule{keepAll, limited}
		},
	})
	w.server = w.farm.Nodes[0]
	w.agent = w.farm.Nodes[w.servers]

	for _, name := range w.published {
		testfarm.NoError(w.t, w.images[name].AddTo(w.farm.Hub, basePath, baseTag))
	}
}

// emptyAgent restarts the agent with an empty disk.
func (w *world) emptyAgent() {
	w.agent.Stop()
	testfarm.NoError(w.t, os.RemoveAll(w.agent.Config.DataDir))
	w.agent.Start()
	w.farm.Settle()
	w.farm.SettleCatalog(w.farm.Nodes...)
	w.reportContainers()
}

// reportContainers tells the agent which images its containers run, as p2pengine does.
func (w *world) reportContainers() {
	report := p2pengineapi.Report{Engine: "docker", Running: map[oci.Image]int{}}
	for name := range w.running {
		image, err := oci.ParseImage(w.reference("", name))
		testfarm.NoError(w.t, err)
		report.Running[image] = 1
	}

	ctx, cancel := context.WithTimeout(w.t.Context(), time.Second) // the node responds only if it has new orders
	defer cancel()
	if _, err := w.agent.Admin().EngineOrders(ctx, report); !errors.Is(err, context.DeadlineExceeded) {
		testfarm.NoError(w.t, err)
	}
}

// isBase reports whether a tag or image belongs to the repository on Docker Hub.
func isBase(name string) bool {
	return name == baseTag || imageName.MatchString(name) && name[0] == 'b'
}

// isBundle reports whether an image is a signature in bundleRepository.
func isBundle(name string) bool { return strings.Contains(name, "/bundle") }

func repositoryOf(name string) string {
	switch {
	case isBundle(name):
		return bundleRepository
	case isBase(name):
		return baseRepository
	}
	return hostedRepository
}

// reference returns the full name that p2pctl expects for a tag, an image or both.
func (w *world) reference(tag, image string) string {
	switch {
	case image == "":
		return repositoryOf(tag) + ":" + tag
	case tag == "":
		return repositoryOf(image) + "@" + w.images[image].Digest.String()
	}
	return w.reference(tag, "") + "@" + w.images[image].Digest.String()
}

// build builds the step's image.
func (w *world) build(s step) {
	hasSharedLayer := isBase(s.image) || s.has(onBase)
	size := int64(layerBytes)
	if s.has(large) {
		size = largeLayerBytes
	}
	if !s.has(multi) {
		w.name(s.image, w.buildPlatform(runtime.GOARCH, hasSharedLayer, size))
		return
	}

	var platforms []*images.Image
	for _, architecture := range []string{runtime.GOARCH, "s390x"} {
		platform := w.buildPlatform(architecture, hasSharedLayer, size)
		w.name(s.image+"/"+architecture, platform)
		platforms = append(platforms, platform)
	}
	index, err := images.Index(platforms...)
	testfarm.NoError(w.t, err)
	w.name(s.image, index)
}

// buildPlatform builds an image with a layer of the given size that no named image has.
func (w *world) buildPlatform(architecture string, hasSharedLayer bool, size int64) *images.Image {
	spec := images.Spec{Platform: v1.Platform{OS: "linux", Architecture: architecture}}
	if hasSharedLayer {
		spec.Layers = append(spec.Layers, images.Layer{Size: layerBytes, Seed: 0})
	}
	spec.Layers = append(spec.Layers, images.Layer{Size: size, Seed: uint64(1 + len(w.images))})

	image, err := images.Build(w.t.Context(), w.dir, spec)
	testfarm.NoError(w.t, err)
	return image
}

func (w *world) name(name string, image *images.Image) {
	w.images[name] = image
	w.names[image.Digest.String()] = name
}

// signatureTag returns the tag under which cosign stores an image's attestations.
func (w *world) signatureTag(image string) string {
	return "sha256-" + w.images[image].Digest.Encoded() + ".att"
}

// withImageNames replaces the digests in a message with the names from the story.
func (w *world) withImageNames(text string) string {
	for digest, name := range w.names {
		text = strings.ReplaceAll(text, digest, name)
		text = strings.ReplaceAll(text, strings.TrimPrefix(digest, "sha256:"), name)
	}
	return text
}
