// Package dashboard serves the farm's web UI and the events that update it.
//
// Start with [Dashboard.Mount]. A [Dashboard] collects data only while a client is connected, and shares the data among
// all clients. It is safe for concurrent use.
//
// Package adminserver checks each request's host name, origin and admin token, and handles requests that change the
// farm. The UI sources are in the web directory, and the built bundle is in dist.
package dashboard

import (
	"context"
	"embed"
	"net/http"
	"path"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
)

//go:embed dist
var dist embed.FS

// contentPolicy is the dashboard's Content-Security-Policy. It blocks inline scripts, inline styles and resources from
// other origins.
const contentPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// maxStreams limits the number of /v1/events clients, so that they cannot exhaust the admin API's connections. It
// applies to each kind of viewer separately, so that remote viewers cannot lock out the operator.
const maxStreams = 32

// Images describes the images of the whole farm. rollout.Operator implements it.
type Images interface {
	List(ctx context.Context, q imageapi.Request) (imageapi.Result, error)
	Deployments(ctx context.Context) ([]audit.Event, error)
	Layers(ctx context.Context, image oci.Image) (imageapi.Swarm, error)
	Watch(ctx context.Context, layers imageapi.Swarm, deployment audit.Event) imageapi.Swarm
}

// Deps holds a Dashboard's data sources.
type Deps struct {
	Farm   adminserver.Farm
	Images Images
	// Events returns the farm's changes; see catalog.Catalog.Events.
	Events func(ctx context.Context, f audit.Filter) (events []audit.Event, isStale bool, _ error)
	// IsPublic reports whether an anonymous client of this host could pull the image. It may block.
	IsPublic func(ctx context.Context, image oci.Image) bool
}

// A Dashboard serves the pages and events of one node.
type Dashboard struct {
	deps    Deps
	streams map[viewer]chan struct{} // semaphores
	closed  chan struct{}
	closing sync.Once

	statusRevisions, imageRevisions *revisions

	status      cached[statusView]
	all, public cached[listView]
	deployments cached[[]audit.Event]
	audit       cached[auditView]
	swarms      *lru.Cache[swarmKey, *cachedSwarm]
	isPublic    *lru.Cache[oci.Image, bool]
}

// New returns a Dashboard.
func New(deps Deps) *Dashboard {
	return &Dashboard{
		deps: deps,
		streams: map[viewer]chan struct{}{
			remoteViewer:   make(chan struct{}, maxStreams),
			localViewer:    make(chan struct{}, maxStreams),
			operatorViewer: make(chan struct{}, maxStreams),
		},
		closed:   make(chan struct{}),
		swarms:   lru.New[swarmKey, *cachedSwarm](maxStreams*maxSwarms, time.Hour),
		isPublic: lru.New[oci.Image, bool](imageapi.MaxListed, time.Minute),

		statusRevisions: newRevisions(),
		imageRevisions:  newRevisions(),
	}
}

// Mount registers the dashboard's static files and /v1/events with api.
func (d *Dashboard) Mount(api *adminserver.Handler) {
	api.Mount("/v1/events", d.serveEvents)
	for _, name := range []string{"", "app.js", "app.css", "icon.svg", "licenses.txt"} {
		api.Mount("/"+name, func(w http.ResponseWriter, r *http.Request, _ bool) error {
			w.Header().Set("Content-Security-Policy", contentPolicy)
			http.ServeFileFS(w, r, dist, path.Join("dist", name)) // an empty name serves index.html
			return nil
		})
	}
}

// Close terminates all event streams, so that they do not delay a server's shutdown. It may be called more than once.
func (d *Dashboard) Close() { d.closing.Do(func() { close(d.closed) }) }
