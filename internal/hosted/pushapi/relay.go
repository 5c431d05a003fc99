package pushapi

import (
	"errors"
	"io"
	"maps"
	"net/http"
	"net/url"
	"strings"

	"github.com/pullonce/pullonce/internal/hosted/relay"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// A Relay forwards a request to the server with the given ID, or to any server; *relay.Client implements it.
type Relay interface {
	Pass(r *http.Request, server string) (*relay.Response, error)
}

// serverSeparator separates the server ID from the original upload ID in the upload IDs that agents return to clients.
const serverSeparator = "_"

// relayRead forwards a blob HEAD or upload status request to a server and relays the response. If a blob HEAD cannot be
// forwarded, it is left for the mirror to handle.
func (h *Handler) relayRead(w http.ResponseWriter, r *http.Request, q wire.Request) (handled bool, err error) {
	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()
	read := r.WithContext(ctx)
	read.ContentLength = 0
	err = h.relay(w, read, push{Request: q, body: h.body(w, read)})
	if err == nil {
		return true, nil
	}
	if q.Kind == wire.KindBlob { // the client may be pulling, which needs no server
		return false, nil
	}
	return true, pushFailure(err)
}

// relay forwards a push request to a server and relays the response. All requests for an upload go to the same server.
func (h *Handler) relay(w http.ResponseWriter, r *http.Request, p push) error {
	server, upload, _ := strings.Cut(p.UploadID, serverSeparator)
	if p.UploadID != "" && upload == "" {
		return wire.NotFound(wire.KindUpload)
	}
	out := r.WithContext(r.Context())
	out.URL, out.Body, out.Host = h.relayedURL(r, p, upload), io.NopCloser(p.body), "localhost"
	if usesFarmName(r) { // the server may then challenge for a password
		out.Host = h.registry.Prefix()
	}
	reply, err := h.servers.Pass(out, server)
	if errors.Is(err, relay.ErrServerGone) {
		return wire.NotFound(wire.KindUpload)
	}
	if err != nil {
		return err
	}

	header := w.Header()
	maps.Copy(header, reply.Header)
	if suffix, ok := strings.CutPrefix(header.Get("Location"), "/v2/"+p.Repo.String()); ok {
		header.Set("Location", p.Location(suffix))
	}
	if id := header.Get("Docker-Upload-UUID"); id != "" {
		id = reply.Server + serverSeparator + id
		header.Set("Docker-Upload-UUID", id)
		header.Set("Location", p.Location(wire.UploadsSuffix+"/"+id))
	}
	if !p.body.done {
		wire.LimitBody(w, r, h.cfg.ReadHeaderTimeout)
	}
	h.extendWriteDeadline(w)
	w.WriteHeader(reply.Status)
	_, _ = w.Write(reply.Body) // the client may have disconnected
	wire.DrainBody(w, r)
	return nil
}

// relayedURL returns r's URL with fully qualified repository names, because the server does not know the agent's
// addresses. The upload ID is replaced with upload.
func (h *Handler) relayedURL(r *http.Request, p push, upload string) *url.URL {
	query := r.URL.Query()
	query.Del("ns")
	if p.from != "" {
		query.Set("from", "-") // no such repository, so the client has to upload the blob
		if from, err := p.names.Repository(p.from, p.Query.NS); err == nil {
			query.Set("from", from.String())
		}
	}
	suffix := strings.TrimPrefix(r.URL.Path, "/v2/"+p.Name)
	suffix = strings.TrimSuffix(suffix, p.UploadID) + upload
	return &url.URL{Path: "/v2/" + p.Repo.String() + suffix, RawQuery: query.Encode()}
}
