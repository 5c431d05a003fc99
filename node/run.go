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

// peerGrace is how long pieces on their way to other nodes may take when the node stops. Those nodes have other
// sources.
const peerGrace = time.Second

// Run runs the node until ctx ends, and returns nil when everything has stopped and the node is closed. It stops
// earlier with ErrRestart when the node has another token or address, and with the error of gossip, a listener or a
// background task. The process then exits, and its supervisor restarts it, so tasks must handle transient errors and
// disk failures themselves.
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

	// The order of shutdown: each part stops when nothing uses it any more.
	// First the servers, so that no new request arrives; gossip tells the farm at once.
	err := servers.Wait()
	n.drainer.Close()                      // a drain uses all that follows
	n.pulls.Close()                        // no pull is left to record
	n.mirror.Stop()                        // no client waits for its requests to upstreams any more
	err = errors.Join(err, stopFarm())     // the catalog and the replicas talk over the connections of transfer
	err = errors.Join(err, stopTransfer()) // the last pieces go to the store
	n.network.Close()                      // nobody talks to other nodes any more
	err = errors.Join(err, stopStore())    // nothing writes to the disk any more
	return errors.Join(err, n.Close())     // last the lock of the data directory, for the next process
}

// newStage returns functions that run tasks and that stop all of them. The tasks outlive ctx: only stop ends their
// context. A task that fails calls onFailure. stop blocks until all tasks have returned, and returns the first failure.
func newStage(
	ctx context.Context, log *slog.Logger, onFailure func(),
) (run func(task func(context.Context) error), stop func() error) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var tasks errgroup.Group
	run = func(task func(context.Context) error) {
		tasks.Go(func() error {
			if err := task(ctx); err != nil && !errors.Is(err, context.Canceled) {
				// The shutdown takes a while.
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

// serve starts the servers of the registry and of the admin API as soon as the packages behind them run. It returns
// without serving when ctx ends before.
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
	// The registry still accepts clients, so that they need not wait for the next process. It stops before the last
	// quarter of the grace, because the end of the grace would cut their requests off.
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
	n.registry.requests.waitIdle(ctx) // http.Server.Close does not wait for them
}

// ignoreClosed returns err, or nil if err only says that the server was stopped.
func ignoreClosed(err error) error {
	if errors.Is(err, http.ErrServerClosed) || errors.Is(err, grpc.ErrServerStopped) || errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}
