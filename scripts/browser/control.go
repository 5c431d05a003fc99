package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

// firstSeed is larger than the seeds that addImages uses.
const firstSeed = 1000

// A controller lets a script stop and start nodes, and publish images at the upstream.
type controller struct {
	upstream *hub.Hub
	dir      string

	mu        sync.Mutex // held during each request, because the farm is not safe for concurrent use
	farm      *procfarm.Farm
	published uint64
}

// A command is the body of a request. Each endpoint uses some of the fields.
type command struct {
	Node       int      `json:"node"` // index into the farm's nodes
	Env        []string `json:"env"`
	Repository string   `json:"repository"`
	Tags       []string `json:"tags"`
	Sizes      []int64  `json:"sizes"` // of the layers, in bytes
}

func (c *controller) handler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("POST /stop", c.serve(c.stop))
	mux.Handle("POST /start", c.serve(c.start))
	mux.Handle("POST /publish", c.serve(c.publish))
	return mux
}

func (c *controller) serve(run func(context.Context, command) (string, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		c.mu.Lock()
		defer c.mu.Unlock()

		var q command
		if err := json.NewDecoder(r.Body).Decode(&q); err != nil || q.Node < 0 || q.Node >= len(c.farm.Nodes) {
			http.Error(w, "invalid command", http.StatusBadRequest)
			return
		}

		result, err := run(r.Context(), q)
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		_, _ = fmt.Fprint(w, result)
	}
}

func (c *controller) stop(_ context.Context, q command) (string, error) {
	return "", c.farm.Nodes[q.Node].Stop()
}

// start starts a stopped node, and waits until the farm has settled. All other nodes must be running.
func (c *controller) start(ctx context.Context, q command) (string, error) {
	if err := c.farm.Nodes[q.Node].Start(q.Env...); err != nil {
		return "", err
	}
	return "", c.farm.Settle(ctx)
}

// publish points tags to an image with new layers, and returns the image's digest.
func (c *controller) publish(_ context.Context, q command) (string, error) {
	c.published++
	image, err := images.Random(c.dir, firstSeed+c.published, q.Sizes...)
	if err != nil {
		return "", err
	}
	for _, tag := range q.Tags {
		if err := image.AddTo(c.upstream, q.Repository, tag); err != nil {
			return "", err
		}
	}
	return image.Digest.String(), nil
}
