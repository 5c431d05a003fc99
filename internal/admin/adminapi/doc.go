// Package adminapi defines the JSON documents and errors of the admin API, through which operators monitor and change a
// farm. docs/admin-api.md documents the endpoints.
//
// Start with [NodeStatus], which describes one node, and [FarmStatus], which covers all members. A failed request
// returns an [Error].
//
// Package adminserver serves the API, package adminclient calls it, and package health fills in the warnings and
// advice. All types are plain values.
//
// To add an endpoint, add its types here, a route and a Backend method to adminserver, and a method to
// adminclient.Client.
package adminapi
