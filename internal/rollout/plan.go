package rollout

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// An imagePlan is the desired state of the farm's images: pins, warm-up jobs, blocks and removals. It is immutable.
// Config.File stores it as JSON.
type imagePlan struct {
	Hash       []byte                     `json:"hash"` // hash from the catalog; nil if it may be outdated
	Pins       map[oci.Image]imageapi.Pin `json:"pins"` // by name without digest
	WarmupJobs []warmupJob                `json:"warms"`
	// Imports lists the sorted paths of the hosted repositories that store imported images.
	Imports []string  `json:"imports,omitempty"`
	Blocks  blocklist `json:"blocks,omitempty"`
	// Earlier maps each pinned tag to the previous digests that this node has seen, newest first.
	Earlier map[oci.Image][]oci.Digest `json:"earlier,omitempty"`
	// Removals lists the most recent removals of cached images, oldest first. They are not saved to disk.
	Removals []removal `json:"-"`
	// RemovalLogEnd is the last position in the log of older removals, or "" if there are none.
	RemovalLogEnd string `json:"-"`
	// Former holds the rules of the farm that this node has left, until they end.
	Former formerRules `json:"former,omitzero"`
}

// A warmupJob tells some hosts to fetch an image and keep it cached. The catalog stores it as a setting, in JSON.
type warmupJob struct {
	Image     oci.Image `json:"image"` // includes the tag if the digest was resolved from it
	Hosts     selector  `json:"hosts"`
	Platforms []string  `json:"platforms,omitempty"` // if empty, each host uses its own platform
	Since     time.Time `json:"since"`
	Until     time.Time `json:"until"`
	// Automatic indicates that a push triggered the job, or that the job belongs to a keep rule for a hosted image.
	// Such jobs may use only half of the plan's size limit and half of each cache, so that pushes cannot crowd out
	// operators' jobs.
	Automatic bool `json:"automatic,omitempty"`
	// Engine indicates that the hosts' engines must pull the image too. At most Parallel of them pull concurrently; 0
	// means no limit.
	Engine   bool `json:"engine,omitempty"`
	Parallel int  `json:"parallel,omitempty"`
	// EngineSince is set if the job has inherited Engine from an earlier job. It is the time of the request for the
	// engines.
	EngineSince time.Time `json:"engine_since,omitzero"`
	// Kept indicates that the job belongs to a keep rule; see keepwarm.go.
	Kept bool `json:"kept,omitempty"`
	// FromPin indicates that the keep rule took the digest from the tag's pin, rather than from the upstream.
	FromPin bool `json:"from_pin,omitempty"`
	// Hold indicates that this entry is not a job, but the hold marker for Image's pin; see hold.go.
	Hold bool `json:"hold,omitempty"`
	// Shared indicates that more than one deployment has requested the hold.
	Shared bool `json:"shared,omitempty"`
}

// key returns the catalog setting key for w. Jobs with the same digest, hosts and platforms share a key, so a new job
// replaces the old one. Hold markers and keep rule jobs have separate keys.
func (w warmupJob) key() string {
	if w.Hold {
		return holdKey(w.Image)
	}
	if w.Kept {
		return fmt.Sprintf("%s%s kept:%s", state.WarmKeys, w.Image.ByDigest(), w.Image.Tag)
	}
	id := sha256.Sum256(fmt.Append(nil, w.Hosts.Text, w.Platforms))
	return fmt.Sprintf("%s%s %x", state.WarmKeys, w.Image.ByDigest(), id[:8])
}

// engineSince returns when an operator last asked for the engines to be warmed by w.
func (w warmupJob) engineSince() time.Time {
	if w.EngineSince.IsZero() {
		return w.Since
	}
	return w.EngineSince
}

func (w warmupJob) store(key string) catalog.Action {
	raw, _ := json.Marshal(w) //nolint:errchkjson // it has only strings, numbers and times within maxDuration
	return catalog.SetSetting{Key: key, Value: raw}
}

// warmupJobsIn returns the warm-up jobs stored under the given key prefix. It skips settings that cannot be decoded.
func warmupJobsIn(v catalog.View, keys string) (jobs []warmupJob) {
	for s := range v.Settings(keys, "") {
		if w := (warmupJob{}); json.Unmarshal(s.Value, &w) == nil {
			jobs = append(jobs, w)
		}
	}
	return jobs
}

// parsePlan decodes the catalog's plan. It skips entries that it cannot read.
func parsePlan(from catalog.Plan) *imagePlan {
	p := &imagePlan{Hash: from.Hash, Pins: map[oci.Image]imageapi.Pin{}}
	p.Imports = from.Imports
	p.Blocks = parseBlocks(from.Blocks)

	for _, pin := range from.Pins {
		if name, err := oci.ParseImage(pin.Name); err == nil {
			p.Pins[name] = imageapi.Pin{Name: name.At(pin.Digest), Until: pin.Until}
		}
	}

	for _, s := range from.Warms {
		if r, ok := parseRemoval(s); ok {
			p.Removals = append(p.Removals, r)
		}
		if s.Key == removalLogEndKey {
			p.RemovalLogEnd = parseRemovalLogEnd(s.Value)
		}

		var w warmupJob
		if json.Unmarshal(s.Value, &w) != nil {
			continue
		}
		if !w.Hold {
			p.WarmupJobs = append(p.WarmupJobs, w)
		} else if pin := p.Pins[w.Image.ByTag()]; w.holds(pin.Name.Digest, pin.Until) {
			pin.Held = true
			p.Pins[w.Image.ByTag()] = pin
		}
	}

	return p
}

func (p *imagePlan) rememberEarlier(old *imagePlan) {
	p.Earlier = map[oci.Image][]oci.Digest{}
	for tag, pin := range p.Pins {
		seen := append([]oci.Digest{old.Pins[tag].Name.Digest}, old.Earlier[tag]...)
		seen = slices.DeleteFunc(seen, func(d oci.Digest) bool { return d.IsZero() || d == pin.Name.Digest })
		if len(seen) > 0 {
			p.Earlier[tag] = seen[:min(len(seen), maxPinHistory)]
		}
	}
}

// pinnedImages returns the set of pinned images, without their tags.
func (p *imagePlan) pinnedImages() map[oci.Image]bool {
	pinned := map[oci.Image]bool{}
	for _, pin := range p.Pins {
		pinned[pin.Name.ByDigest()] = true
	}
	return pinned
}

// versionsIn computes imageapi.EngineStatus.OutdatedByPin from a host's running containers. The result maps each pin's
// short digest to true if the host runs an earlier version, and to false if it runs only the pinned version. A pin is
// omitted if the host runs neither.
func (p *imagePlan) versionsIn(running map[oci.Image]int) map[string]bool {
	versions := map[string]bool{}
	pinned := p.pinnedImages()
	for tag, pin := range p.Pins {
		runsEarlier := slices.ContainsFunc(p.Earlier[tag], func(d oci.Digest) bool {
			earlier := tag.At(d).ByDigest()
			return running[earlier] > 0 && !pinned[earlier] // ignore digests that another tag still pins
		})
		if runsEarlier || running[pin.Name.ByDigest()] > 0 {
			short := imageapi.ShortDigest(pin.Name)
			versions[short] = versions[short] || runsEarlier
		}
	}
	return versions
}

// withoutExpired returns a copy of p without the entries that have expired according to the local clock. If nothing has
// expired, it returns p itself.
func (p *imagePlan) withoutExpired() *imagePlan {
	rest := &imagePlan{
		Pins: maps.Clone(p.Pins),
		WarmupJobs: slices.DeleteFunc(slices.Clone(p.WarmupJobs), func(w warmupJob) bool {
			return expired(w.Until)
		}),
	}
	maps.DeleteFunc(rest.Pins, func(_ oci.Image, pin imageapi.Pin) bool { return expired(pin.Until) })
	if len(rest.Pins) == len(p.Pins) && len(rest.WarmupJobs) == len(p.WarmupJobs) {
		return p
	}

	rest.Imports = p.Imports
	rest.Blocks = p.Blocks
	rest.Earlier = p.Earlier
	rest.Removals = p.Removals
	rest.RemovalLogEnd = p.RemovalLogEnd
	rest.Former = p.Former
	return rest
}

func (p *imagePlan) isEmpty() bool {
	return len(p.Pins)+len(p.WarmupJobs)+len(p.Imports)+len(p.Blocks) == 0 && p.Former.isEmpty()
}

func (p *imagePlan) sortedPins() []imageapi.Pin { return sortPins(p.Pins) }

func sortPins(pins map[oci.Image]imageapi.Pin) []imageapi.Pin {
	return slices.SortedFunc(maps.Values(pins), func(a, b imageapi.Pin) int {
		return strings.Compare(a.Name.String(), b.Name.String())
	})
}

func (p *imagePlan) hasImports(repo oci.Repository) bool {
	if len(p.Imports) == 0 {
		return false
	}
	_, found := slices.BinarySearch(p.Imports, oci.ImportRepository("", repo).Path)
	return found
}

// isAutomatic reports whether all of an image's warm-up jobs are Automatic. It returns true if the image has no jobs.
func (p *imagePlan) isAutomatic(image oci.Image) bool {
	return !slices.ContainsFunc(p.WarmupJobs, func(w warmupJob) bool {
		return !w.Automatic && w.Image.ByDigest() == image
	})
}

// staysWarm reports whether a keep rule applies to image.
func (p *imagePlan) staysWarm(image oci.Image) bool {
	return slices.ContainsFunc(p.WarmupJobs, func(w warmupJob) bool { return w.Kept && w.Image.ByDigest() == image })
}

// expired reports whether until is in the past. The zero time never expires.
func expired(until time.Time) bool { return !until.IsZero() && time.Now().After(until) }
