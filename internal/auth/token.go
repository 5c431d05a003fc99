package auth

import "time"

// A TokenLogin holds the credentials in a client's request to a token service: a user name and password, a refresh
// token, or none of them.
type TokenLogin struct {
	User, Password string
	RefreshToken   string
}

// A Token is a Bearer token that a token service has issued.
type Token struct {
	Text string
	TTL  time.Duration // remaining lifetime
}
