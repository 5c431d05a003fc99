package tracker

import (
	"context"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/search"
)

// RunSearch runs a search among the current members. See search.Searcher.Run.
func (t *Tracker) RunSearch(ctx context.Context, req search.Request) error {
	return t.searcher.Run(ctx, req)
}

// searchFarm adapts a Tracker to search.Farm.
type searchFarm struct{ t *Tracker }

func (f searchFarm) View() *ring.View                       { return f.t.deps.Members.View() }
func (f searchFarm) Lookup(id string) (member.Member, bool) { return f.t.deps.Members.Lookup(id) }
func (f searchFarm) Gone() []string                         { return f.t.gone() }
func (f searchFarm) Impaired() []string                     { return f.t.impaired() }
func (f searchFarm) Lost() []string                         { return f.t.Lost() }
func (f searchFarm) IsIsolated() bool                       { return f.t.isIsolated() }

func (f searchFarm) Status(id string) search.Status {
	switch f.t.deps.Peers.StatusOf(id) {
	case peers.Unresponsive:
		return search.Unresponsive
	case peers.Down:
		return search.Down
	default:
		return search.Responsive
	}
}
