// Package registryapi serves the Registry API to container engines. It implements version 1.1 of the OCI distribution
// specification, with Docker's extensions. A [Handler] serves pulls from a [Registry], and supports pushes and
// deployments through [Hosting] and [Grants]. Start reading at [Handler.ServeHTTP].
//
// Requests must not hang, because clients do not fall back to the upstream while a request is open. Timeouts therefore
// detect stalls, but allow slow transfers (see package progress). Config.FirstByteTimeout applies before the response
// starts, and Config.StallTimeout afterwards. While an upstream request or fetch with a longer timeout is in flight,
// that timeout applies instead. A client that stops reading is disconnected after Config.ClientTimeout. If a blob fails
// verification, the response is aborted without sending any more data.
//
// Error responses are chosen so that the client falls back to the upstream immediately. Unsupported content, such as a
// Docker schema 1 manifest, returns 404, and temporarily unavailable content returns 503. Neither response includes
// Retry-After. Package wire maps each error to its HTTP status and error code.
//
// Basic challenges are normally suppressed, because dockerd would respond with the user's Docker Hub password. They are
// sent only for requests that use the farm's host name, claim a grant, or have an ns parameter that specifies an
// upstream other than Docker Hub.
//
// Content is sent unchanged, without compression or manifest conversion. Blobs stored as plain files are sent with
// sendfile (see mirror.Blob).
//
// A Handler is safe for concurrent use.
package registryapi
