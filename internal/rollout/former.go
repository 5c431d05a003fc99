package rollout

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"slices"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// formerRules are the pins and blocks of the farm that this node has left. The node applies them to its own clients
// until it has read the plan of a catalog that an operator has restored or modified.
//
// A compromised server could have forged the rules, so they only restrict which image a client receives. They do not
// fetch, retain or import images, reach the engine through p2pengine, or grant access to content.
type formerRules struct {
	Pins   map[oci.Image]imageapi.Pin `json:"pins,omitempty"`
	Blocks blocklist                  `json:"blocks,omitempty"`
}

func (r formerRules) isEmpty() bool { return len(r.Pins)+len(r.Blocks) == 0 }

func (r formerRules) pinned(tag oci.Image) (oci.Digest, bool) {
	pin, ok := r.Pins[tag]
	if !ok || expired(pin.Until) {
		return oci.Digest{}, false
	}
	return pin.Name.Digest, true
}

// FormerRules returns the pins, sorted by name, and the blocks that this node still applies from its previous farm.
func (p *Pins) FormerRules() ([]imageapi.Pin, []imageapi.Block) {
	former := p.follower.latest().plan.Former
	pins := sortPins(former.Pins)
	for i := range pins {
		pins[i].Former = true
	}
	return pins, slices.Clone(former.Blocks)
}

// ForgetFarm reduces the plan in file to the rules that apply after the node has left its farm. It is idempotent.
func ForgetFarm(file string) error {
	raw, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	var old imagePlan
	if err != nil || json.Unmarshal(raw, &old) != nil {
		return os.RemoveAll(file)
	}

	rest := imagePlan{Former: formerRules{Pins: old.withoutExpired().Pins, Blocks: old.Blocks}}
	if rest.Former.isEmpty() { // the node may be changing farms again before the restore
		rest.Former = old.Former
	}
	if raw, err = json.Marshal(rest); err != nil {
		return err
	}
	return atomicfile.WriteDurable(file, raw, 0o600)
}
