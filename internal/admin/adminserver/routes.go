package adminserver

import (
	"maps"
	"net/http"
	"net/http/pprof"
)

const profilesPath = "/debug/pprof/"

// routes returns the endpoints for operators, by method and path. GET endpoints also serve HEAD.
func (h *Handler) routes() map[string]endpoint {
	catalogChanges := limit(1, changeRunning)
	probes := limit(maxFarmQueries, "too many checks are running on this node")
	backups := limit(maxBackups, "too many concurrent backups; try again later")
	eventQueries := limit(maxFarmQueries, "too many concurrent queries for changes; try again later")
	archives := limit(maxArchives, "too many concurrent exports and imports; try again later")

	// socketOnly creates an endpoint that requires the unix socket, even for clients with the admin token. It protects
	// the most sensitive endpoints: exports can contain private images, imports can replace public images, and the
	// snapshotter endpoints use this host's registry credentials.
	socketOnly := func(serve serveFunc) endpoint { return endpoint{operatorOnly: true, serve: h.requireSocket(serve)} }
	importImages := socketOnly(archives(h.importImages)).withParams("name", "partial", "replace", "repair").withBody()
	importImages.unlimitedBody = true

	routes := map[string]endpoint{
		"GET /livez":  read(h.live),
		"GET /readyz": read(h.ready),

		"GET /v1/status":  {serve: h.farmStatus},
		"GET /v1/pulls":   {serve: h.listPulls},
		"GET /v1/node":    read(h.nodeStatus),
		"GET /v1/members": read(h.members),
		"GET /v1/version": read(h.version),
		"GET /v1/doctor":  {serve: probes(reply(h.probe))},

		"GET /v1/catalog":          read(h.catalogStatus),
		"GET /v1/catalog/backup":   {operatorOnly: true, serve: backups(h.backUpCatalog)},
		"POST /v1/catalog/restore": h.change(catalogChanges, h.restoreCatalog).withParams("source", "force").withBody(),
		"POST /v1/gc":              h.change(catalogChanges, h.collectGarbage).withParams("dry_run"),

		"GET /v1/trust/ca":             read(h.farmCA),
		"POST /v1/trust/tokens":        h.change(h.changes, h.createToken).withParams("expires", "server"),
		"POST /v1/trust/tokens/revoke": h.change(h.changes, h.revokeToken).withParams("id"),
		"POST /v1/trust/nodes/revoke":  h.change(h.changes, h.revokeNode).withParams("id", "force"),

		"POST /v1/trust/rotation":        h.change(h.changes, h.rotateTokens),
		"POST /v1/trust/rotation/finish": h.change(h.changes, h.finishRotation).withParams("force"),

		"GET /v1/hosts":         read(h.listHosts),
		"GET /v1/nodes/drain":   read(h.drainProgress),
		"POST /v1/nodes/drain":  h.change(h.changes, h.drainNode).withParams("id", "cancel"),
		"POST /v1/nodes/remove": h.change(h.changes, h.removeNode).withParams("id"),

		"GET /v1/audit": {operatorOnly: true, serve: eventQueries(reply(h.listEvents))},

		// Only operators may read usernames, because knowing them makes password guessing easier.
		"GET /v1/users":              {operatorOnly: true, serve: read(h.users).serve},
		"GET /v1/users/permissions":  {operatorOnly: true, serve: read(h.permissions).serve},
		"POST /v1/users":             h.change(h.changes, h.setUsers).withBody(),
		"POST /v1/users/remove":      h.change(h.changes, h.removeUser).withParams("id"),
		"POST /v1/users/permissions": h.change(h.changes, h.setPermissions).withBody(),

		"POST /v1/images/export": socketOnly(archives(h.exportImages)).withBody(),
		"POST /v1/images/import": importImages,

		"POST /v1/engine":         {operatorOnly: true, hasBody: true, serve: reply(h.engineOrders)},
		"GET /v1/engine/layer":    socketOnly(h.sendLayer),
		"POST /v1/engine/mounted": socketOnly(reply(h.layerMounted)),
		"GET /v1/engine/farm":     socketOnly(reply(h.farmName)),
	}

	maps.Copy(routes, h.imageRoutes())
	return routes
}

// profiles returns a handler for the profiles that `go tool pprof` requests.
func profiles() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc(profilesPath, pprof.Index)
	mux.HandleFunc(profilesPath+"cmdline", pprof.Cmdline)
	mux.HandleFunc(profilesPath+"profile", pprof.Profile)
	mux.HandleFunc(profilesPath+"symbol", pprof.Symbol)
	mux.HandleFunc(profilesPath+"trace", pprof.Trace)
	return mux
}
