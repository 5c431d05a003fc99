// Package handshake performs TLS 1.3 handshakes between the nodes of a farm.
//
// Because any host can connect, a [Handshaker] enforces a timeout, a [Limiter] bounds concurrency, and [Rejections]
// counts and logs rejections. The caller decides which certificates to accept through [Side.Verify]. Start reading at
// [Handshaker.Server].
//
// All types are safe for concurrent use.
package handshake
