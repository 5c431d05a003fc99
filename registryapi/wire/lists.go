package wire

import (
	"encoding/json"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

// PageSize parses the "n" query parameter, which limits the number of results. It returns 0 if text is empty.
func PageSize(text string) (int, error) {
	if text == "" {
		return 0, nil
	}
	n, ok := ParseNumber(text)
	if !ok || n > 1e9 {
		return 0, BadRequest(CodePageInvalid, "invalid number of results requested", "n")
	}
	return int(n), nil
}

// TagList returns the JSON tag list for the named repository. tags must not be nil, which would be encoded as null.
func TagList(name string, tags []string) []byte {
	body, err := json.Marshal(struct {
		Name string   `json:"name"`
		Tags []string `json:"tags"`
	}{name, tags})
	if err != nil {
		panic(err) // marshalling strings cannot fail
	}
	return body
}

// SetLinkHeader sets the Link header for the next page of a list. The link's query consists of next and q.NS. Spaces
// are encoded as %20, because ParseQuery does not decode "+".
func SetLinkHeader(header http.Header, path string, q Query, next url.Values) {
	if q.NS != "" {
		next.Set("ns", q.NS)
	}
	header.Set("Link", "<"+path+"?"+strings.ReplaceAll(next.Encode(), "+", "%20")+`>; rel="next"`)
}

// WriteJSON sends body with status 200. It returns an error only if b has no room for the body.
func (b *Budget) WriteJSON(w http.ResponseWriter, mediaType string, body []byte) error {
	body, lease, err := b.Send(w, oci.Digest{}, body)
	if err != nil {
		return err
	}
	defer lease.Release()

	w.Header().Set("Content-Type", mediaType)
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(http.StatusOK)
	lease.Write(w, body) // the server omits the body for HEAD
	return nil
}
