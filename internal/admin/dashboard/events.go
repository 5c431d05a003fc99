package dashboard

import (
	"context"
	"encoding/json"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/websocket"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

const (
	// protocol is the WebSocket subprotocol of the event stream.
	protocol = "pullonce"
	// writeTimeout is how long a client may take to receive an event.
	writeTimeout = 30 * time.Second
	// closeTimeout is how long a client may take to receive the Close frame.
	closeTimeout = time.Second
)

// An event is one WebSocket message.
type event struct {
	Name string          `json:"name"`
	Data json.RawMessage `json:"data"`
	Sent time.Time       `json:"sent"` // lets the page set deadlines by the node's clock
}

// A viewer is a client's access level, which determines the images that it can see.
type viewer int

const (
	remoteViewer   viewer = iota // no images
	localViewer                  // public images
	operatorViewer               // all images
)

func viewerOf(r *http.Request, operator bool) viewer {
	if operator {
		return operatorViewer
	}
	if from, err := netip.ParseAddrPort(r.RemoteAddr); err == nil && from.Addr().IsLoopback() {
		return localViewer
	}
	return remoteViewer
}

// A topic produces one type of event. It returns the event's data and the time to wait before the next event.
type topic func(context.Context) (data any, next time.Duration, err error)

// topics returns the topics that r subscribes to, keyed by event name. "status" is always included, whereas the
// others are selected by query parameters.
func (d *Dashboard) topics(r *http.Request, who viewer) map[string]topic {
	topics := map[string]topic{"status": func(ctx context.Context) (any, time.Duration, error) {
		return d.farmStatus(ctx)
	}}
	if r.URL.Query().Get("images") == "true" {
		topics["images"] = func(ctx context.Context) (any, time.Duration, error) { return d.images(ctx, who) }
	}

	if name := r.URL.Query().Get("image"); name != "" {
		topics["swarm"] = func(ctx context.Context) (any, time.Duration, error) { return d.swarm(ctx, who, name) }
	}
	if id := r.URL.Query().Get("deployment"); id != "" {
		topics["deployments"] = func(ctx context.Context) (any, time.Duration, error) {
			return d.recentDeployments(ctx, who, id)
		}
	}
	if r.URL.Query().Get("audit") == "true" {
		topics["audit"] = func(ctx context.Context) (any, time.Duration, error) { return d.recentEvents(ctx, who) }
	}

	return topics
}

// serveEvents sends events over a WebSocket until the client disconnects or the Dashboard is closed. The events include
// private images only if operator is set. Server-sent events are no option, because a browser opens at most six HTTP
// connections to a node, and each tab would occupy one.
//
// A browser does not tell a page why its WebSocket was rejected. An ordinary request therefore undergoes the same
// checks, and gets an empty response if it passes them.
func (d *Dashboard) serveEvents(w http.ResponseWriter, r *http.Request, operator bool) error {
	who := viewerOf(r, operator)
	select {
	case d.streams[who] <- struct{}{}:
		defer func() { <-d.streams[who] }()
	default:
		return &adminapi.Error{
			Status:  http.StatusServiceUnavailable,
			Code:    "busy",
			Message: "too many dashboards are open",
		}
	}

	if !strings.EqualFold(r.Header.Get("Upgrade"), "websocket") {
		return nil
	}

	websocket.Server{
		Handshake: selectProtocol,
		Handler:   func(conn *websocket.Conn) { d.stream(r.Context(), conn, d.topics(r, who)) },
	}.ServeHTTP(w, r)
	return nil
}

// selectProtocol ensures that the response does not repeat the subprotocol that carries the admin token. Package
// adminserver has already checked the token and the origin.
func selectProtocol(c *websocket.Config, _ *http.Request) error {
	c.Protocol = slices.DeleteFunc(c.Protocol, func(offered string) bool { return offered != protocol })
	return nil
}

// stream sends the events of all topics. It returns when the client disconnects, a write fails, or the Dashboard is
// closed.
func (d *Dashboard) stream(ctx context.Context, conn *websocket.Conn, topics map[string]topic) {
	// Do not cancel queries when this client disconnects, because other clients share their results.
	queries, abort := context.WithCancel(context.WithoutCancel(ctx))
	defer abort()
	go func() {
		select {
		case <-d.closed:
			abort()
		case <-queries.Done():
		}
	}()

	var group sync.WaitGroup
	defer group.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	defer sendClose(conn) // interrupts the read below
	group.Go(func() {
		_, _ = conn.Read(make([]byte, 1)) // clients send nothing but a Close frame
		cancel()
	})

	events := make(chan event)
	for name, t := range topics {
		group.Go(func() { d.poll(queries, ctx.Done(), name, t, events) })
	}

	for {
		select {
		case e := <-events:
			e.Sent = time.Now()
			_ = conn.SetWriteDeadline(e.Sent.Add(writeTimeout))
			if websocket.JSON.Send(conn, e) != nil {
				return
			}
		case <-ctx.Done():
			return
		case <-d.closed:
			return
		}
	}
}

// sendClose sends a Close frame and closes conn. A browser keeps its connection open until it receives that frame.
func sendClose(conn *websocket.Conn) {
	_ = conn.SetWriteDeadline(time.Now().Add(closeTimeout))
	_ = conn.Close()
}

// poll sends the topic's result to the events channel whenever it has expired or its revision has ended, until done
// is closed. If the topic fails, the event's data is a JSON object with a single "error" field.
func (d *Dashboard) poll(ctx context.Context, done <-chan struct{}, name string, t topic, events chan<- event) {
	changes := d.imageRevisions
	if name == "status" {
		changes = d.statusRevisions
	}

	for {
		current := changes.current()
		var raw []byte
		data, next, err := t(ctx)
		if err == nil {
			raw, err = json.Marshal(data)
		}
		if err != nil {
			raw, _ = json.Marshal(map[string]string{"error": err.Error()})
		}

		select {
		case events <- event{Name: name, Data: raw}:
		case <-done:
			return
		}

		select {
		case <-time.After(next):
		case <-current.ended:
		case <-done:
			return
		}
	}
}
