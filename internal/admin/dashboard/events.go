package dashboard

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// writeTimeout is how long a client may take to receive an event.
const writeTimeout = 30 * time.Second

// A viewer is a client's access level, which determines the images that it can see.
type viewer int

const (
	remoteViewer   viewer = iota // no images
	localViewer                  // public images
	operatorViewer               // all images
)

// A topic produces one type of event. It returns the event's data and the time to wait before the next event.
type topic func(context.Context) (data any, next time.Duration, err error)

// topics returns the topics that r subscribes to, keyed by event name. "status" is always included, whereas "images"
// and "swarm" are selected by query parameters.
func (d *Dashboard) topics(r *http.Request, operator bool) (map[string]topic, error) {
	who := remoteViewer
	if operator {
		who = operatorViewer
	} else if from, err := netip.ParseAddrPort(r.RemoteAddr); err == nil && from.Addr().IsLoopback() {
		who = localViewer
	}

	topics := map[string]topic{"status": func(ctx context.Context) (any, time.Duration, error) {
		return d.farmStatus(ctx)
	}}
	if r.URL.Query().Get("images") == "true" {
		topics["images"] = func(ctx context.Context) (any, time.Duration, error) { return d.images(ctx, who) }
	}

	if name := r.URL.Query().Get("image"); name != "" {
		image, err := oci.ParseImage(name)
		if err != nil {
			return nil, &adminapi.Error{
				Status:  http.StatusBadRequest,
				Code:    "bad_request",
				Message: "invalid 'image' parameter: use an image name listed in this stream's 'images' event",
			}
		}
		topics["swarm"] = func(ctx context.Context) (any, time.Duration, error) { return d.swarm(ctx, who, image) }
	}

	return topics, nil
}

// serveEvents sends server-sent events until the client disconnects or the Dashboard is closed. The events include
// private images only if operator is set.
func (d *Dashboard) serveEvents(w http.ResponseWriter, r *http.Request, operator bool) error {
	topics, err := d.topics(r, operator)
	if err != nil {
		return err
	}

	select {
	case d.streams <- struct{}{}:
		defer func() { <-d.streams }()
	default:
		return &adminapi.Error{
			Status:  http.StatusServiceUnavailable,
			Code:    "busy",
			Message: "too many dashboards are open",
		}
	}

	w.Header().Set("Content-Type", "text/event-stream")
	if r.Method != http.MethodHead {
		d.stream(r.Context(), w, topics)
	}
	return nil
}

// stream writes the events of all topics to w. It returns when ctx is done, a write fails, or the Dashboard is closed.
func (d *Dashboard) stream(ctx context.Context, w http.ResponseWriter, topics map[string]topic) {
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

	events := make(chan []byte)
	out := http.NewResponseController(w)
	for name, t := range topics {
		group.Go(func() { t.run(queries, ctx.Done(), name, events) })
	}

	for {
		select {
		case event := <-events:
			_ = out.SetWriteDeadline(time.Now().Add(writeTimeout)) // not supported by test recorders
			if _, err := w.Write(event); err != nil || out.Flush() != nil {
				return
			}
		case <-ctx.Done():
			return
		case <-d.closed:
			return
		}
	}
}

// run polls the topic until done is closed, and writes each result to the events channel as a server-sent event. If a
// poll fails, the event's data is a JSON object with a single "error" field.
func (t topic) run(ctx context.Context, done <-chan struct{}, name string, events chan<- []byte) {
	for {
		var raw []byte
		data, next, err := t(ctx)
		if err == nil {
			raw, err = json.Marshal(data)
		}
		if err != nil {
			raw, _ = json.Marshal(map[string]string{"error": err.Error()})
		}

		select {
		case events <- fmt.Appendf(nil, "event: %s\ndata: %s\n\n", name, raw):
		case <-done:
			return
		}

		select {
		case <-time.After(next):
		case <-done:
			return
		}
	}
}
