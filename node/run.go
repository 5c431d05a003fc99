package node

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/peers"
)

// peerGrace is the grace period for uploads to peers during shutdown. It is short because peers can download from other
// sources.
const peerGrace = time.Second

// Run runs the node until ctx is done, then shuts it down, closes it and returns nil. If the node's token or address
// changes, Run stops early and returns ErrRestart.
//
// If gossip, a listener or a background task fails, Run stops and returns that error. The process then exits and its
// supervisor restarts it, so tasks must handle transient errors and disk failures themselves.
func (n *Node) Run(ctx context.Context) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()

	runStore, stopStore := newStage(ctx, n.log, stop)
	runTransfer, stopTransfer := newStage(ctx, n.log, stop)
	runFarm, stopFarm := newStage(ctx, n.log, stop)
	servers, ctx := errgroup.WithContext(ctx)
	n.announceTrust()

	runStore(n.store.Run)
	runTransfer(n.transfers.Run)
	runTransfer(n.tracker.Run)
	runFarm(n.directory.run)
	runFarm(n.directory.activate)
	runFarm(n.directory.limitJoinWait)
	runFarm(n.trust.Run)
	for _, task := range n.tasks {
		runFarm(task)
	}

	servers.Go(func() error { return addressError("gossip.listen", n.cfg.Gossip.Listen, n.gossip.Run(ctx)) })
	servers.Go(func() error { return ignoreClosed(n.peerServer.Serve(peers.Listener(n.peerListener))) })
	servers.Go(func() error { return n.awaitNewToken(ctx) })
	servers.Go(func() error { return n.awaitNewAddress(ctx) })
	servers.Go(func() error {
		<-ctx.Done()
		n.log.Info("node is stopping")
		for _, f := range n.onStop {
			f()
		}
		n.stopServers(context.WithoutCancel(ctx))
		return nil
	})
	n.serve(ctx, servers)

	// Shut down in reverse dependency order. The servers and gossip stop first, so that no new requests arrive and the
	// farm is notified immediately.
	err := servers.Wait()
	n.drainer.Close()                      // first, because draining uses the components stopped below
	n.pulls.Close()                        // safe now that all pulls have finished
	n.mirror.Stop()                        // safe now that no client is waiting for the upstream
	err = errors.Join(err, stopFarm())     // must precede stopTransfer: the catalog and replicas use its connections
	err = errors.Join(err, stopTransfer()) // writes the remaining pieces to the store
	n.network.Close()                      // safe now that peer traffic has stopped
	err = errors.Join(err, stopStore())    // safe now that nothing writes to the store
	return errors.Join(err, n.Close())     // finally, unlock the data directory for the next process
}

// newStage returns functions that start and stop a group of tasks. It calls onFailure if a task fails. The tasks ignore
// the cancellation of ctx. Calling stop cancels them, waits for them to exit and returns the first error.
func newStage(
	ctx context.Context, log *slog.Logger, onFailure func(),
) (run func(task func(context.Context) error), stop func() error) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var tasks errgroup.Group

	run = func(task func(context.Context) error) {
		tasks.Go(func() error {
			if err := task(ctx); err != nil && !errors.Is(err, context.Canceled) {
				// Log the error now, because Run does not return it until shutdown completes.
				log.LogAttrs(ctx, slog.LevelError, "background task failed", slog.Any("error", err))
				onFailure()
				return err
			}
			return nil
		})
	}

	stop = func() error {
		cancel()
		return tasks.Wait()
	}
	return run, stop
}

// serve starts the registry and admin servers once their dependencies are running. It returns without serving if ctx is
// done first.
func (n *Node) serve(ctx context.Context, servers *errgroup.Group) {
	for _, started := range []<-chan struct{}{n.transfers.Started(), n.gossip.Started()} {
		select {
		case <-started:
		case <-ctx.Done():
			return
		}
	}

	n.registry.serve(n.cfg.Registry, servers.Go)
	for _, a := range n.admin {
		servers.Go(func() error { return a.serve(ctx, n.cfg) })
	}

	close(n.ready)
	n.log.Info("node is serving", slog.Any("registry", n.RegistryAddresses()),
		slog.String("peer", n.peerListener.Addr().String()))
}

// stopServers stops the registry, the admin API and the peer port. Responses in progress get Config.StopGrace to
// finish.
func (n *Node) stopServers(ctx context.Context) {
	grace, cancel := context.WithTimeout(ctx, n.cfg.StopGrace)
	defer cancel()

	// Keep accepting connections while active requests finish, so that clients need not wait for the restart. Stop
	// accepting after three quarters of the grace period, which leaves time for the last requests to finish.
	lastAccept := time.AfterFunc(n.cfg.StopGrace*3/4, n.registry.closeListeners)
	defer lastAccept.Stop()
	n.registry.requests.waitIdle(grace)

	force := time.AfterFunc(peerGrace, n.peerServer.Stop)
	defer force.Stop()
	n.peerServer.GracefulStop()

	n.registry.stopAccepting(grace)
	all := []*http.Server{n.registry.http}
	for _, a := range n.admin {
		all = append(all, a.server)
	}

	var stopping sync.WaitGroup
	for _, s := range all {
		stopping.Go(func() {
			if err := s.Shutdown(grace); err != nil {
				_ = s.Close()
			}
		})
	}
	stopping.Wait()

	n.registry.requests.waitIdle(ctx) // http.Server.Close does not wait for handlers
}

func ignoreClosed(err error) error {
	if errors.Is(err, http.ErrServerClosed) || errors.Is(err, grpc.ErrServerStopped) || errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}
