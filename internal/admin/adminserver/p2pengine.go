package adminserver

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"strconv"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

func (h *Handler) engineOrders(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	var report p2pengineapi.Report
	if err := readJSON(r, &report); err != nil {
		return nil, err
	}
	return &adminapi.OrdersResponse{Orders: h.node.EngineOrders(ctx, report)}, nil
}

// Layers provides layers to the p2pengine snapshotter. SendLayer and LayerMounted are documented on faststart.Sender.
type Layers interface {
	SendLayer(ctx context.Context, q p2pengineapi.LayerQuery, begin func(p2pengineapi.Layer) io.Writer) error
	LayerMounted(q p2pengineapi.LayerQuery)
	// Farm returns a farm identifier that changes when the tokens are replaced, or "" if the node has no token yet.
	Farm() string
}

func layerQueryOf(r *http.Request) (q p2pengineapi.LayerQuery, err error) {
	q.Image = r.URL.Query().Get("image")
	if q.Digest, err = oci.ParseDigest(r.URL.Query().Get("digest")); err != nil {
		return q, badRequest("digest: %s", adminapi.Truncate(err.Error()))
	}
	if q.Original, err = boolParam(r, "original"); err != nil {
		return q, err
	}
	q.HardLink, err = boolParam(r, "hard_link")
	return q, err
}

// sendLayer streams a layer to the snapshotter, with the layer's metadata in a header. If an error occurs while
// streaming, it aborts the connection.
func (h *Handler) sendLayer(w http.ResponseWriter, r *http.Request) error {
	q, err := layerQueryOf(r)
	if err != nil {
		return err
	}

	began := false
	err = h.node.SendLayer(r.Context(), q, func(layer p2pengineapi.Layer) io.Writer {
		began = true
		layer.Farm = h.node.Farm()
		description, _ := json.Marshal(layer) // cannot fail for this type
		w.Header().Set(adminapi.LayerHeader, string(description))
		w.Header().Set("Content-Type", "application/octet-stream")
		if !q.HardLink {
			w.Header().Set("Content-Length", strconv.FormatInt(layer.Size, 10))
		}

		clearWriteTimeout(w)
		_ = http.NewResponseController(w).Flush() // unblock the waiting pull; errors surface on the next write
		if q.HardLink {
			return flushingWriter{w}
		}
		return w
	})

	switch {
	case err == nil:
		return nil
	case began:
		panic(http.ErrAbortHandler)
	}

	// Report every error as 404, because the snapshotter does not distinguish between errors.
	return newError(http.StatusNotFound, codeNotFound, adminapi.Truncate(err.Error()))
}

type flushingWriter struct{ w http.ResponseWriter }

func (f flushingWriter) Write(p []byte) (int, error) {
	n, err := f.w.Write(p)
	if err != nil {
		return n, err
	}
	return n, http.NewResponseController(f.w).Flush()
}

func (h *Handler) layerMounted(_ context.Context, r *http.Request) (adminapi.Response, error) {
	q, err := layerQueryOf(r)
	if err != nil {
		return nil, err
	}
	h.node.LayerMounted(q)
	return &adminapi.Document{}, nil
}

func (h *Handler) farmName(context.Context, *http.Request) (adminapi.Response, error) {
	return &adminapi.FarmResponse{Farm: h.node.Farm()}, nil
}
