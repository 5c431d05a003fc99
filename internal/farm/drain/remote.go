package drain

import (
	"context"

	"google.golang.org/grpc"

	drainpb "github.com/pullonce/pullonce/proto/drain"
)

// An Action is an operator's request to a node's Drainer.
type Action = drainpb.ChangeRequest_Action

// The values of Action.
const (
	Watch  = drainpb.ChangeRequest_ACTION_UNSPECIFIED // changes nothing
	Start  = drainpb.ChangeRequest_ACTION_START
	Cancel = drainpb.ChangeRequest_ACTION_CANCEL
)

// Do performs action on this node and returns the resulting progress.
func (d *Drainer) Do(ctx context.Context, action Action) (Progress, error) {
	var err error
	switch action {
	case Start:
		d.Start(ctx)
	case Cancel:
		err = d.Cancel()
	}
	return d.Progress(), err
}

// DoRemote carries out an action on the node at the other end of conn. Only a server may call it.
func DoRemote(ctx context.Context, conn grpc.ClientConnInterface, action Action) (Progress, error) {
	p, err := drainpb.NewDrainClient(conn).Change(ctx, &drainpb.ChangeRequest{Action: action})
	return Progress{Drained: p.GetDrained(), Waiting: p.GetWaiting(), Failed: p.GetFailed()}, err
}

// Register registers the gRPC service that DoRemote calls. s should be the server for peer connections.
func (d *Drainer) Register(s grpc.ServiceRegistrar) {
	drainpb.RegisterDrainServer(s, service{drainer: d})
}

type service struct {
	drainpb.UnimplementedDrainServer
	drainer *Drainer
}

// Change implements drainpb.DrainServer.
func (s service) Change(ctx context.Context, r *drainpb.ChangeRequest) (*drainpb.Progress, error) {
	p, err := s.drainer.Do(ctx, r.GetAction())
	return &drainpb.Progress{Drained: p.Drained, Waiting: p.Waiting, Failed: p.Failed}, err
}
