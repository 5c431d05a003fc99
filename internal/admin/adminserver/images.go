package adminserver

import (
	"context"
	"net/http"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// Images warms, pins, lists and removes images in the whole farm.
type Images interface {
	// RunImageCommand runs a command. It may return ErrNoQuorum, oci.ErrNotFound, or an error from package imageapi.
	RunImageCommand(ctx context.Context, c imageapi.Command, q imageapi.Request) (imageapi.Result, error)
	// EngineOrders records a p2pengine status report and returns instructions for p2pengine. It blocks for up to
	// p2pengineapi.MaxWait.
	EngineOrders(ctx context.Context, r p2pengineapi.Report) p2pengineapi.Orders
}

// An imageResponse holds the result of an image command and the request that produced it. The request is recorded in
// the audit log but is not sent to the client.
type imageResponse struct {
	adminapi.ImageResult
	request *imageapi.Request
}

// imageRoutes returns the endpoints of the image commands. All are operator-only, because image names can be private.
func (h *Handler) imageRoutes() map[string]endpoint {
	routes := map[string]endpoint{}
	for _, c := range []imageapi.Command{
		imageapi.Warm, imageapi.SetPin, imageapi.Unpin, imageapi.Retag, imageapi.Remove,
		imageapi.SetBlock, imageapi.Unblock, imageapi.ReleaseHolds, imageapi.SetKeep, imageapi.Unkeep,
		imageapi.Restore, imageapi.Erase, imageapi.EraseDeleted,
	} {
		routes["POST /v1/images/"+string(c)] = h.change(h.changes, h.imageCommand(c)).withBody()
	}

	for _, c := range []imageapi.Command{
		imageapi.Progress, imageapi.Report, imageapi.List, imageapi.Inspect, imageapi.History, imageapi.Previous,
		imageapi.ListDeleted,
	} {
		routes["POST /v1/images/"+string(c)] = endpoint{
			operatorOnly: true,
			hasBody:      true,
			serve:        reply(h.imageCommand(c)),
		}
	}
	return routes
}

// imageCommand returns a call that decodes an imageapi.Request from the request body and runs command c on the node.
func (h *Handler) imageCommand(c imageapi.Command) call {
	return func(ctx context.Context, r *http.Request) (adminapi.Response, error) {
		var q imageapi.Request
		if err := readJSON(r, &q); err != nil {
			return nil, err
		}
		if err := c.CheckFields(q); err != nil {
			return nil, badRequest("%v", err)
		}

		var err error
		if q.Deployment, err = imageapi.ParseDeployment(r.Header.Get(imageapi.DeploymentHeader)); err != nil {
			return nil, badRequest("%v", err)
		}

		if err := h.checkDeployer(ctx, q); err != nil {
			return &imageResponse{request: &q}, err
		}

		q.User = deployerOf(ctx).User
		result, err := h.node.RunImageCommand(ctx, c, q)
		return &imageResponse{adminapi.ImageResult{Result: result}, &q}, err
	}
}
