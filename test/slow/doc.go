// Package slow tests pulls over slow links and from slow upstreams. Its farms run in virtual time, from the registry API down to the
// stand-in for Docker Hub, with the default timeouts. So a pull of minutes takes a moment, and a busy machine changes no result.
package slow
