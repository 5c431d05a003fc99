package peers

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
)

const (
	// slowResponse is how long a probe may take before this node checks whether other peers are slow too.
	slowResponse = 50 * time.Millisecond
	// maxWitnesses is the number of other peers that it pings for that check.
	maxWitnesses = 4
)

// measureLoad tells a busy farm from a sick peer. It runs while a probe of the peer at address is slow, and responded
// is closed if that probe succeeds. measureLoad pings a few other peers, and extends HedgeDelay according to the median
// response time.
//
// The probe's own response time is not enough. Only silent peers are probed, so a host that repeatedly hangs and
// recovers would supply every sample, and pulls would wait longest for the host that is least likely to respond.
func (n *Network) measureLoad(address string, responded <-chan struct{}) {
	witnesses := n.witnesses(address)
	if len(witnesses) == 0 || !n.measuringSince.CompareAndSwap(nil, new(time.Now())) {
		return
	}
	defer n.measuringSince.Store(nil)

	ctx, cancel := context.WithTimeout(backgroundContext{}, timing.MaxHedgeDelay)
	defer cancel()

	results := make(chan error, len(witnesses))
	for _, witness := range witnesses {
		go func() {
			_, _, err := n.ping(ctx, witness)
			results <- err
		}()
	}

	for pending, needed := len(witnesses), len(witnesses)/2+1; pending > 0 && needed > 0; {
		select {
		case <-responded:
			responded = nil
			needed--
		case err := <-results:
			if pending--; err == nil {
				n.recordResponse()
				needed--
			}
		case <-ctx.Done():
			return
		}
	}
}

// recordResponse is called when a peer responds to a ping. If measureLoad is still waiting for most of its peers, their
// median response time is at least the time that has passed, so HedgeDelay can grow at once.
func (n *Network) recordResponse() {
	if since := n.measuringSince.Load(); since != nil {
		n.responses.Observe(min(time.Since(*since), n.HedgeDelay()))
	}
}

// witnesses returns the addresses of up to maxWitnesses peers that were heard from most recently, except one. It omits
// peers that are sending pieces, because a response would be queued behind them.
func (n *Network) witnesses(except string) []string {
	n.mu.Lock()
	defer n.mu.Unlock()

	var addresses []string
	lastByte := make(map[string]int64, len(n.conns))
	for address, c := range n.conns {
		lastByte[address] = c.activity.lastByte.Load()
		if lastByte[address] != 0 && address != except && time.Since(c.LastData()) >= slowResponse {
			addresses = append(addresses, address)
		}
	}

	slices.SortFunc(addresses, func(a, b string) int { return cmp.Compare(lastByte[b], lastByte[a]) })
	return addresses[:min(len(addresses), maxWitnesses)]
}
