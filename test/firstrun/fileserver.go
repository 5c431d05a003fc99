package firstrun

import (
	"bytes"
	"context"
	"net/http"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// AddFileServerHost adds a host whose Docker daemon uses a local static file server as its mirror. This host provides
// the baseline for pull times. Call it at most once per farm.
func (f *Farm) AddFileServerHost(ctx context.Context) (h *Host, err error) {
	h = &Host{farm: f}
	if h.host, err = f.net.AddHost(ctx, "files", netfarm.NetworkLink{}); err != nil {
		return nil, err
	}

	listener, err := h.host.Listen(ctx, "tcp", "127.0.0.1:5000")
	if err != nil {
		return nil, err
	}
	f.fileServer = &http.Server{Handler: serveFiles(f.cfg.Image.Image), ReadHeaderTimeout: time.Minute}
	go func() { _ = f.fileServer.Serve(listener) }() // stopped by Farm.Close

	if h.engine, err = h.host.StartEngine(ctx, netfarm.EngineSpec{Programs: f.docker}); err != nil {
		return nil, err
	}
	syscall.Sync() // flush pending writes so that they do not skew the measurement
	return h, nil
}

func serveFiles(image *images.Image) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("/v2/"+repository+"/manifests/", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", image.MediaType)
		w.Header().Set("Docker-Content-Digest", image.Digest.String())
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(image.Raw))
	})

	for _, blob := range image.Blobs() {
		mux.HandleFunc("/v2/"+repository+"/blobs/"+blob.Digest.String(), func(w http.ResponseWriter, r *http.Request) {
			http.ServeFile(w, r, blob.Path)
		})
	}
	return mux
}
