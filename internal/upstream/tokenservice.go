package upstream

import (
	"context"
	"errors"
	"net/http"

	"github.com/pullonce/pullonce/internal/oci"
)

// tokenServiceAttempts is more than one, so that one broken connection does not count as an outage.
const tokenServiceAttempts = 2

// TokenServiceAnswers reports whether the service at Config.AuthRealm answers an anonymous request for a token now. It bypasses the
// circuit breaker, which would still report an outage after its end.
func (c *Client) TokenServiceAnswers(ctx context.Context) bool {
	ch := challenge{scheme: schemeBearer, realm: c.cfg.AuthRealm, service: c.cfg.AuthService}
	anonymous := &authorizer{registry: c.registry}
	req, err := anonymous.tokenRequest(ctx, ch, Credentials{})
	if err != nil {
		return false
	}
	for range tokenServiceAttempts {
		c.counters.requests[kindToken].Add(1)
		resp, err := c.transport.RoundTrip(req) //nolint:bodyclose // isFromTokenService closes it
		if err == nil && isFromTokenService(resp) {
			return true
		}
	}
	return false
}

// isFromTokenService reports whether resp has a token or a refusal, and closes it. Some services refuse every request without a
// login or without a scope.
func isFromTokenService(resp *http.Response) bool {
	_, _, err := tokenAnswer(resp)
	refused := errors.Is(err, oci.ErrUnauthorized) || errors.Is(err, oci.ErrDenied) || resp.StatusCode == http.StatusBadRequest
	return err == nil || refused
}
