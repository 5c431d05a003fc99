package adminapi

import (
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// Headers and trailer of an export response. Messages are quoted with strconv.Quote.
const (
	ImagesHeader  = "Pullonce-Images"
	WarningHeader = "Pullonce-Warning"
	ResultTrailer = "Pullonce-Result" // ExportComplete, or the error

	ExportComplete = "complete"
)

// OrdersResponse is the response to a p2pengine status report.
type OrdersResponse struct {
	Document
	p2pengineapi.Orders
}

// ImageResult is the response to an image command.
type ImageResult struct {
	Document
	imageapi.Result
}

// FarmResponse is the response of /v1/engine/farm. The snapshotter requests it before each container starts, because
// fetching the full node status would be too slow.
type FarmResponse struct {
	Document
	Farm string `json:"farm"`
}

// PullList is the response of GET /v1/pulls. The parameters id and image filter the pulls, and node selects another
// member. Layers are included only with id.
type PullList struct {
	Document
	Node  string           `json:"node"`
	Pulls List[pulls.Pull] `json:"pulls"` // newest first
}

// LayerHeader carries the p2pengineapi.Layer that describes the response body, as JSON.
const LayerHeader = "Pullonce-Layer"
