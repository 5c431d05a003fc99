package audit

import (
	"cmp"
	"context"
)

// An Actor is who made a change, as verified by the server that accepted it. If only Host is set, the farm made the
// change by itself.
type Actor struct {
	// User is the farm user who logged in, or the subject of a token from the token service.
	User string `json:"user,omitempty"`
	// LocalUser is the name or ID of the user who connected to the unix socket on Host.
	LocalUser string `json:"local_user,omitempty"`
	// AdminToken is set if the client presented the admin token of Host.
	AdminToken bool `json:"admin_token,omitempty"`
	// Anonymous is set if a registry client did not log in.
	Anonymous bool `json:"anonymous,omitempty"`
	// Host is the name of the server that accepted the change.
	Host string `json:"host,omitempty"`
}

// String returns the name of the farm user, or else describes the actor and the host, as in "root on web-1".
func (a Actor) String() string {
	name := cmp.Or(a.LocalUser, "p2pd")
	switch {
	case a == Actor{}: // the change came through a server that predates events
		return "unknown"
	case a.User != "":
		return a.User
	case a.AdminToken:
		name = "admin token"
	case a.Anonymous:
		name = "anonymous"
	}
	return name + " on " + a.Host
}

type actorKey struct{}

// WithActor returns a copy of ctx that carries a.
func WithActor(ctx context.Context, a Actor) context.Context {
	return context.WithValue(ctx, actorKey{}, a)
}

// ActorOf returns the Actor that WithActor stored in ctx, or the zero Actor.
func ActorOf(ctx context.Context) Actor {
	a, _ := ctx.Value(actorKey{}).(Actor)
	return a
}
