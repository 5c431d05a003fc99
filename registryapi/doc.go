// Package registryapi serves the Registry API to container engines. It implements the OCI distribution specification
// 1.1 with Docker's extensions. A [Handler] serves pulls from a [Registry], and supports pushes and deployments through
// [Hosting] and [Grants]. Start reading at [Handler.ServeHTTP].
//
// Requests must not hang, because clients never fall back to the upstream while a request is still open. Slowness
// alone, however, does not fail a request (see package progress). A pull fails after Config.FirstByteTimeout without
// progress. The connection is closed if the content makes no progress for Config.StallTimeout, or if the client reads
// nothing for Config.ClientTimeout. An in-flight upstream request or fetch extends the first two limits to its own
// timeout. If a blob fails verification, the response is aborted and nothing is appended to it.
//
// Error responses are chosen to make the client fall back to the upstream immediately: 404 for unsupported content
// (Docker schema 1, lists with unusable pagination) and 503 for temporarily unavailable content, both without
// Retry-After. The mirror normally suppresses Basic challenges, because dockerd would respond with the user's Docker
// Hub password. It sends them only for the farm's own host name, for grants, and when the ns parameter identifies an
// upstream other than Docker Hub.
//
// Content is sent unchanged, without compression or manifest conversion. Blobs stored as plain files are sent with
// sendfile (see mirror.Blob).
//
// Package wire chooses the HTTP status and error code for every failure. A Handler is safe for concurrent use.
package registryapi
