package adminserver

import (
	"encoding/hex"
	"net/http"
	"strings"
)

// tokenProtocol is the prefix of a WebSocket subprotocol that carries the admin token, in hexadecimal. Browsers cannot
// set the Authorization header of a WebSocket, and a token in the URL could be logged.
const tokenProtocol = "bearer."

// withWebSocketToken returns r, or a copy whose Authorization header contains the token from r's subprotocols.
func withWebSocketToken(r *http.Request) (*http.Request, error) {
	for protocol := range strings.SplitSeq(r.Header.Get("Sec-WebSocket-Protocol"), ",") {
		encoded, found := strings.CutPrefix(strings.TrimSpace(protocol), tokenProtocol)
		if !found {
			continue
		}

		token, err := hex.DecodeString(encoded)
		if err != nil {
			return nil, badRequest("the admin token in the WebSocket subprotocol is not hexadecimal")
		}
		r = r.Clone(r.Context())
		r.Header.Set("Authorization", "Bearer "+string(token))
		break
	}
	return r, nil
}
