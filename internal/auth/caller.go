package auth

import (
	"context"
	"net/netip"
	"time"
)

// A Caller describes the client of a request, based on its connection and headers.
type Caller struct {
	// Authorization is the client's credential, or empty if it sent none.
	Authorization Credential
	// Local reports whether the request came over loopback.
	Local bool
	// UsesFarmName reports whether the client addressed this registry by the farm's name. Only such clients may be
	// asked for a password. Other clients may be using the farm as a mirror, and would send their upstream password.
	UsesFarmName bool
	// SkipsKnownImages reports whether the client uploads nothing if a HEAD request finds the manifest that it is
	// pushing.
	SkipsKnownImages bool
	// CopiesReferrers reports whether the client may be copying an image, and would drop the referrers that a list
	// omits.
	CopiesReferrers bool
	// Granted reports whether the request carries the secret that lets this host's p2pengine access the requested
	// repository.
	Granted bool
	// Address is the client's IP address, or the zero Addr if unknown.
	Address netip.Addr
	// Arrived is the time at which the request arrived, or zero if unknown.
	Arrived time.Time
}

type callerKey struct{}

// WithCaller returns a copy of ctx that carries c. Use CallerOf to retrieve it.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// CallerOf returns the Caller stored in ctx by WithCaller. If there is none, it returns the zero Caller: an anonymous
// remote client, which has the fewest permissions.
func CallerOf(ctx context.Context) Caller {
	c, _ := ctx.Value(callerKey{}).(Caller)
	return c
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
