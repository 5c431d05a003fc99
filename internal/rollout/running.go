package rollout

import (
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// runningTTL is how long an image is considered running after a host last reported a container using it. The delay
	// keeps recently stopped images available for a rollback.
	runningTTL = 24 * time.Hour
	// reportInterval is how often hosts report each running image, and how often the leader renews the image's record
	// in the catalog.
	reportInterval = runningTTL / 4
	// maxRunning limits the runningImage records in the catalog. maxReported limits the images in one report.
	maxRunning, maxReported = 4096, 256
)

// A runningImage identifies an image that containers are using on a given platform. The catalog records each one as a
// setting whose value is the time at which the record expires. The leader renews the record while hosts keep reporting
// the image; see runningTTL.
type runningImage struct {
	image    oci.Image // without a tag
	platform string
}

func (r runningImage) key() string { return state.RunningKeys + r.image.String() + " " + r.platform }

// runningImages returns all runningImage records with their expiry times.
func runningImages(v catalog.View) map[runningImage]time.Time {
	all := map[runningImage]time.Time{}
	for s := range v.Running() {
		name, platform, _ := strings.Cut(strings.TrimPrefix(s.Key, state.RunningKeys), " ")
		image, nameErr := oci.ParseImage(name)
		until, timeErr := time.Parse(time.RFC3339, string(s.Value))
		if nameErr == nil && timeErr == nil {
			all[runningImage{image, platform}] = until
		}
	}
	return all
}

// renewRunning returns the actions that record images as running on a platform. It skips records that were renewed
// within reportInterval, and adds no new records once there are maxRunning.
func renewRunning(v catalog.View, images []oci.Image, platform string) (actions []catalog.Action) {
	all := runningImages(v)
	until := time.Now().Add(runningTTL)

	for _, image := range images {
		r := runningImage{image.ByDigest(), platform}
		old, exists := all[r]
		hasSpace := exists || len(all) < maxRunning
		do := catalog.SetSetting{Key: r.key(), Value: []byte(until.UTC().Format(time.RFC3339))}
		isValid := !image.Digest.IsZero() && catalog.Command{Do: do}.Check() == nil
		if hasSpace && isValid && until.Sub(old) > reportInterval {
			actions = append(actions, do)
			all[r] = until
		}
	}
	return actions
}
