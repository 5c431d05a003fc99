package auth

import (
	"context"
	"net/netip"
	"time"
)

// A Caller describes the client of a request, based on its connection and headers.
type Caller struct {
	// Authorization is the credential that the client has sent; "" if it has sent none.
	Authorization Credential
	// Local reports whether the request came over loopback.
	Local bool
	// UsesFarmName reports whether the client used the farm's own name for this registry. Only then may the farm
	// challenge it for a password, because under any other name the client may be using the farm as a mirror and would
	// send its password for the mirrored registry.
	UsesFarmName bool
	// Granted reports whether the client presented the grant of this host's p2pengine for the repository of its
	// request.
	Granted bool
	// Address is the client's address; the zero Addr if it is not known.
	Address netip.Addr
	// Arrived is when the client's request arrived; zero if it is not known.
	Arrived time.Time
}

type callerKey struct{}

// WithCaller returns a context that carries c, for CallerOf.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// CallerOf returns the Caller that WithCaller has stored in ctx. Without WithCaller it returns a
// local Caller without a credential.
func CallerOf(ctx context.Context) Caller {
	if c, ok := ctx.Value(callerKey{}).(Caller); ok {
		return c
	}
	return Caller{Local: true}
}

// Network returns the address by which a client is rate-limited. IPv4 addresses are returned unchanged. IPv6 addresses
// are masked to /64, because a single host can use the entire prefix.
func Network(a netip.Addr) netip.Addr {
	a = a.WithZone("").Unmap()
	if !a.Is6() {
		return a
	}
	return netip.PrefixFrom(a, 64).Masked().Addr()
}
