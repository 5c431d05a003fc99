// Package adminapi is the HTTP API through which operators watch and change a farm. p2pctl, Prometheus and service
// managers use it; docs/admin-api.md documents it.
//
// A Handler serves the API of one node, and a Client calls it. Every node can answer for the whole farm: it asks all
// members for their status in parallel, and returns one document with totals and with warnings for the operator. All
// clients therefore show the same assessment.
//
// The API has two listeners, a unix socket and HTTP on loopback. Requests that change the farm are accepted on the
// unix socket, or over HTTP with the admin token.
//
// The package does not know how a node works: package node implements Backend. Handlers and Clients may be used by
// several goroutines at once.
//
// To add an endpoint, add a path and a line to routes.go, a method to Backend, and a method to Client in calls.go.
package adminapi
