// Package handshake performs the TLS 1.3 handshakes between the nodes of a farm.
//
// Because anybody can connect to a node, a Limiter bounds the number of concurrent handshakes, a timeout bounds each
// one, and Refusals counts and logs who was refused and why. The caller decides which certificates to accept; package
// trust uses the farm's CA and its revocations.
//
// All types are safe for concurrent use.
package handshake
