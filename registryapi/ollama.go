package registryapi

import (
	"net/http"
	"strings"

	"github.com/pullonce/pullonce/registryapi/wire"
)

// ollamaRegistry is the default upstream for ollama clients, provided that the node mirrors it. ollama has no mirror
// setting, and its model names (HOST/NAMESPACE/MODEL) have no room for an upstream.
const ollamaRegistry = "registry.ollama.ai"

func isOllama(r *http.Request) bool { return strings.HasPrefix(r.UserAgent(), "ollama/") }

// setBlobLocation sets the Location header for ollama clients, which require it even with status 200 and send their
// range requests to that URL. The path includes the upstream because the range requests have a different User-Agent, so
// they are not recognized as coming from ollama.
func setBlobLocation(header http.Header, r *http.Request, q wire.Request) {
	if isOllama(r) {
		header.Set("Location", "/v2/"+q.Repo.String()+"/blobs/"+q.Digest.String())
	}
}
