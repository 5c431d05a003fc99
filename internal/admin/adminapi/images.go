package adminapi

import (
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// Headers and trailers of an export response. Messages are quoted with strconv.Quote.
const (
	ImagesHeader  = "Pullonce-Images"
	WarningHeader = "Pullonce-Warning"
	ResultTrailer = "Pullonce-Result" // ExportComplete, or the error
	// OmittedTrailer is the number of images that were removed or blocked during the export. ImagesHeader counts them.
	OmittedTrailer = "Pullonce-Omitted"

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

// FarmResponse is the response of /v1/engine/farm, which returns only the farm ID. The snapshotter needs the ID before
// each container starts, and fetching the full node status would be too slow.
type FarmResponse struct {
	Document
	Farm string `json:"farm"`
}

// PullList is the response of GET /v1/pulls. The "id" and "image" query parameters filter the pulls, and "node" selects
// the member to query. Layers are included only if "id" is set.
type PullList struct {
	Document
	Node  string           `json:"node"`
	Pulls List[pulls.Pull] `json:"pulls"` // newest first
}

// LayerHeader is the HTTP header that describes the layer in the response body. Its value is a JSON-encoded
// p2pengineapi.Layer.
const LayerHeader = "Pullonce-Layer"
