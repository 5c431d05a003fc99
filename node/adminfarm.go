package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/adminapi"
)

// InitFarm makes this node the first member of a farm, and returns what other nodes need to join it. trusted is how many
// nodes become trusted, or 0 for the default. It fails with adminapi.ErrFarmExists when the node should join a farm
// instead.
func (o adminBackend) InitFarm(ctx context.Context, trusted int) (adminapi.Invitation, error) {
	i, err := o.n.InitFarm(ctx, trusted)
	if errors.Is(err, ErrFarmExists) {
		return adminapi.Invitation{}, fmt.Errorf("%w: %w", adminapi.ErrFarmExists, err)
	}
	return i.Document(), adminError(err)
}

// Document returns the invitation as the admin API shows it.
func (i Invitation) Document() adminapi.Invitation {
	return adminapi.Invitation{Join: i.Join, RootKey: i.RootKey, NewToken: adminapi.NewToken{
		Token: i.Token, TokenInfo: adminapi.TokenInfo{Expires: i.Expires, Uses: i.Uses},
	}}
}

// LeaveFarm asks this node to leave its farm and restart, and does not wait for that. Without force, it fails with
// adminapi.ErrLastCopy when hosted content would be lost, and with adminapi.ErrRootKey when the farm's root key would be.
func (o adminBackend) LeaveFarm(_ context.Context, force bool) error {
	err := o.n.LeaveFarm(force)
	switch {
	case errors.Is(err, ErrOnlyCopy):
		return fmt.Errorf("%w: %w", adminapi.ErrLastCopy, err)
	case errors.Is(err, ErrRootKey):
		return fmt.Errorf("%w: %w", adminapi.ErrRootKey, err)
	}
	return adminError(err)
}
