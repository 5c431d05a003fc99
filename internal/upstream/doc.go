// Package upstream is the client for registries outside the farm.
//
// A Client, created by New from a Config, fetches manifests, tags, referrers and blobs from one registry. A Stream is a
// resumable blob download. Start reading at Client.open in request.go, which implements the request life cycle.
//
// Each request is sent as an Identity: anonymous, the farm, or a client with its own credentials. Identities never
// share their tokens or signed URLs.
//
// Config.Timeout limits the time to the first byte, including connecting, token requests, redirects and retries.
// Config.StallTimeout limits pauses within a body. Requests report their activity to the progress.Meter in the caller's
// context, so that waiting clients do not time out.
//
// To save round trips, a request connects to the token service, the registry and the CDN in parallel (see pool.go).
//
// The package verifies manifests against their digests, but leaves blob verification to package transfer. It does not
// cache manifests or tags, or decide which clients may read a repository.
//
// If the upstream does not respond to a GET /v2/ probe (see probe.go and health.go), requests other than blob downloads
// and pings fail fast with oci.ErrUnreachable. An error status from the registry still counts as a response.
//
// The retry policy is in retry.go. A request that exhausts its retries returns oci.ErrUpstreamFailed if the failure
// affects all nodes, and oci.ErrUnavailable otherwise (see oci.Scope). Rejections map to the other errors in package
// oci.
//
// A Client is safe for concurrent use. A Stream is not, except for its Close method.
package upstream
