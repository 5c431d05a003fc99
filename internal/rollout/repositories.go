package rollout

import (
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

// Repositories returns the repository of each image in q, for a check of rights. It parses the names as the commands do, and fails
// with imageapi.ErrInvalid where they would.
func (o *Operator) Repositories(q imageapi.Request) ([]oci.Repository, error) {
	images, err := o.parse(q)
	if err != nil {
		return nil, err
	}
	repos := make([]oci.Repository, len(images))
	for i, image := range images {
		repos[i] = image.Repository
	}
	return repos, nil
}
