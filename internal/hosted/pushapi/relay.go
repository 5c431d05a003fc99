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

// serverSeparator joins a server ID and an upload ID. An upload's Location contains the combined ID, so that any node
// can route later requests to the server that stores the upload.
const serverSeparator = "_"

// splitUploadID splits a combined ID. It rejects a second separator, which would make the receiving server relay the
// request again, and would let a single request start thousands of nested relays.
func splitUploadID(id string) (server, upload string, ok bool) {
	server, upload, _ = strings.Cut(id, serverSeparator)
	return server, upload, server != "" && upload != "" && !strings.Contains(upload, serverSeparator)
}

// route reports whether this node handles a push request itself. If so, the returned request has no server ID in its
// upload ID. A server handles everything except other servers' uploads, including relayed requests, whose upload IDs
// have no server ID.
func (h *Handler) route(q wire.Request) (_ wire.Request, isLocal bool) {
	if server, upload, ok := splitUploadID(q.UploadID); ok && server == h.serverID {
		q.UploadID = upload
	}
	return q, h.serverID != "" && !strings.Contains(q.UploadID, serverSeparator)
}

// relayRead forwards a blob HEAD or upload status request to a server and relays the response. If forwarding a blob
// HEAD fails, the mirror handles the request instead.
func (h *Handler) relayRead(w http.ResponseWriter, r *http.Request, q wire.Request) (handled bool, err error) {
	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()

	read := r.WithContext(ctx)
	read.ContentLength = 0
	err = h.relay(w, read, push{Request: q, body: h.body(w, read)})
	if err == nil {
		return true, nil
	}

	if q.Kind == wire.KindBlob { // this may be a pull, which can succeed without a server
		return false, nil
	}
	return true, pushFailure(err)
}

// relay forwards a push request to a server and relays the response. All requests for an upload go to the same server.
func (h *Handler) relay(w http.ResponseWriter, r *http.Request, p push) error {
	server, upload, ok := splitUploadID(p.UploadID)
	if p.UploadID != "" && !ok {
		return wire.NotFound(wire.KindUpload)
	}

	out := r.WithContext(r.Context())
	out.URL = h.relayedURL(r, p, upload)
	out.Body = io.NopCloser(p.body)
	out.Host = "localhost"
	if usesFarmName(r) { // lets the server send an authentication challenge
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

// relayedURL returns the URL to send to the server, using the server's own upload ID. It fully qualifies repository
// names, because a client may include this node's address in a name, and the server would not recognize that address.
func (h *Handler) relayedURL(r *http.Request, p push, upload string) *url.URL {
	query := r.URL.Query()
	query.Del("ns")
	if p.from != "" {
		query.Set("from", "-") // an invalid source makes the server fall back to a normal upload
		if from, err := p.names.Repository(p.from, p.Query.NS); err == nil {
			query.Set("from", from.String())
		}
	}

	suffix := strings.TrimPrefix(r.URL.Path, "/v2/"+p.Name)
	suffix = strings.TrimSuffix(suffix, p.UploadID) + upload
	return &url.URL{Path: "/v2/" + p.Repo.String() + suffix, RawQuery: query.Encode()}
}
