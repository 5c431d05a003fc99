package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"time"

	"github.com/distribution/reference"
)

// An imageEvent is an entry in Docker's event log.
type imageEvent struct {
	Action   string
	Actor    struct{ ID string } // the image's name for a pull, and otherwise its ID
	TimeNano int64
}

// wasPulled consults Docker's event log, because a pull, a build and docker tag can leave identical images. It ignores
// pulls before i.taggedAt, because some builds cause no event. docker load does not always update that time, but does
// cause an event.
func (d *docker) wasPulled(ctx context.Context, i image) (isPulled bool) {
	name, err := reference.ParseNormalizedNamed(i.name)
	if err != nil {
		return false
	}

	events, _ := d.imageEvents(ctx) // without events, no pull is known
	for _, e := range events {
		switch {
		case e.Action == "pull" && e.Actor.ID == reference.FamiliarString(name):
			isPulled = time.Unix(0, e.TimeNano).After(i.taggedAt)
		case e.Action == "load" && e.Actor.ID == i.id:
			isPulled = false
		}
	}
	return isPulled
}

// imageEvents returns the image events among Docker's last 256 events, oldest first.
func (d *docker) imageEvents(ctx context.Context) ([]imageEvent, error) {
	now := time.Now()
	query := url.Values{
		"until":   {fmt.Sprintf("%d.%09d", now.Unix(), now.Nanosecond())},
		"filters": {`{"type":["image"]}`},
	}
	r, err := d.send(ctx, http.MethodGet, "/events", query, nil)
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Body.Close() }()

	var events []imageEvent
	for stream := json.NewDecoder(r.Body); ; {
		var e imageEvent
		switch err := stream.Decode(&e); {
		case err == io.EOF:
			return events, nil
		case err != nil:
			return nil, err
		}
		events = append(events, e)
	}
}
