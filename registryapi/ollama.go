package registryapi

import (
	"net/http"
	"strings"

	"github.com/pullonce/pullonce/registryapi/wire"
)

// ollamaRegistry is the default upstream for Ollama clients, if the node mirrors it. Ollama has no mirror setting, and
// its model names (HOST/NAMESPACE/MODEL) cannot specify both a mirror and an upstream.
const ollamaRegistry = "registry.ollama.ai"

func isOllama(r *http.Request) bool { return strings.HasPrefix(r.UserAgent(), "ollama/") }

// setBlobLocation sets the Location header for Ollama, which requires it even with status 200. The URL includes the
// upstream's name, because Ollama's subsequent range requests use a different User-Agent and so get a different default
// upstream.
func setBlobLocation(header http.Header, r *http.Request, q wire.Request) {
	if isOllama(r) {
		header.Set("Location", "/v2/"+q.Repo.String()+"/blobs/"+q.Digest.String())
	}
}
