package testfarm

import (
	"context"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/images"
)

// A ScriptedP2pengine is a fake p2pengine that lets a test control when pulls complete.
type ScriptedP2pengine struct {
	mu     sync.Mutex
	report p2pengineapi.Report
	Orders p2pengineapi.Orders
	resend context.CancelFunc
}

// AttachP2pengine starts a ScriptedP2pengine and waits until it has registered with the node.
func AttachP2pengine(t *testing.T, f *Farm, n *Node) *ScriptedP2pengine {
	e := &ScriptedP2pengine{report: p2pengineapi.Report{
		Engine:  "docker",
		Images:  map[oci.Image]p2pengineapi.ImageState{},
		Tags:    map[oci.Image]oci.Digest{},
		Running: map[oci.Image]int{},
	}}

	var loop sync.WaitGroup
	t.Cleanup(loop.Wait)
	client := n.Admin()
	loop.Go(func() {
		for t.Context().Err() == nil {
			ctx, cancel := context.WithCancel(t.Context())
			if orders, err := client.EngineOrders(ctx, e.nextReport(cancel)); err == nil {
				e.Change(func(*p2pengineapi.Report) { e.Orders = orders })
			} else {
				_ = sleep.For(ctx, time.Second) // the node may be restarting
			}
			cancel()
		}
	})

	f.Eventually("the engine to register with the node", func() bool { return n.MustStatus().Engine.Name != "" })
	return e
}

// nextReport applies the tags that the node has requested and returns a copy of the engine's status report. The names
// in Report.TagNames are not moved.
func (e *ScriptedP2pengine) nextReport(resend context.CancelFunc) p2pengineapi.Report {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, order := range e.Orders.Images {
		state := e.report.Images[order.Image]
		e.report.Images[order.Image] = state
		for _, tag := range order.Tags {
			if state.Present {
				e.report.Tags[oci.Image{Repository: order.Image.Repository, Tag: tag}] = order.Image.Digest
			}
		}
	}

	r := e.report
	r.Version = e.Orders.Version
	r.Images = maps.Clone(r.Images)
	r.Tags = maps.Clone(r.Tags)
	r.Running = maps.Clone(r.Running)
	r.TagNames = maps.Clone(r.TagNames)
	for _, has := range r.TagNames {
		if !slices.Contains(e.Orders.Pins, has) {
			r.Tags[has.ByTag()] = has.Digest
		}
	}
	e.resend = resend
	return r
}

func (e *ScriptedP2pengine) Change(f func(*p2pengineapi.Report)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	f(&e.report)
	e.resend()
}

func (e *ScriptedP2pengine) Set(image oci.Image, state p2pengineapi.ImageState) {
	e.Change(func(r *p2pengineapi.Report) { r.Images[image] = state })
}

// MayPull reports whether the engine lacks the image and has the node's permission to pull it.
func (e *ScriptedP2pengine) MayPull(image oci.Image) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return !e.report.Images[image].Present && slices.ContainsFunc(e.Orders.Images, func(o p2pengineapi.Order) bool {
		return o.Image == image && o.Pull
	})
}

// Grant returns the Grant field of the first order that permits a pull, or "" if there is none.
func (e *ScriptedP2pengine) Grant() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, order := range e.Orders.Images {
		if order.Pull {
			return order.Grant
		}
	}
	return ""
}

// WebImageRef returns a digest reference to i in the Web repository.
func WebImageRef(i *images.Image) oci.Image {
	return oci.Image{
		Repository: oci.Repository{Upstream: oci.DockerHub, Path: Web},
		Digest:     oci.MustDigest(i.Digest.String()),
	}
}
