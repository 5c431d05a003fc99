// Package upstream is the client for registries outside the farm. A Client fetches manifests, tags, referrers and blobs
// from one registry.
//
// Every request is bounded in time. Config.Timeout limits the time to the first byte; it covers connecting, token
// requests, redirects and retries together. Config.StallTimeout limits the time between two bytes of a body. Open
// requests and their bytes are noted on the progress.Meter of the caller's context, so that clients keep waiting.
//
// A request is sent as an Identity: anonymous, the farm, or one client with its own credentials. Tokens and signed
// URLs that one identity received are never used for another.
//
// The package checks manifests against their digest. It does not check blobs: package transfer hashes them as they
// arrive. It does not cache manifests or tags, and it does not decide which client may read a repository.
//
// Each upstream has one record of its health (health.go). When not even GET /v2/ gets a response (probe.go), requests
// fail at once with oci.ErrUnreachable. No status code has that effect.
//
// All retries follow one policy, in retry.go. A request that still fails returns oci.ErrUpstreamFailed if that concerns
// everybody, and otherwise oci.ErrUnavailable (see oci.Scope). Refusals are the other errors of package oci.
//
// A Client is safe for concurrent use. A Stream belongs to one goroutine, but Close may be called from another.
package upstream
