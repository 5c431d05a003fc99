package registryapi

import (
	"net/http"
	"strings"

	"github.com/pullonce/pullonce/registryapi/wire"
)

// ollamaRegistry is the default upstream for ollama clients, if the node mirrors it. ollama has no mirror setting, and
// its name format (HOST/NAMESPACE/MODEL) cannot include an upstream.
const ollamaRegistry = "registry.ollama.ai"

func isOllama(r *http.Request) bool { return strings.HasPrefix(r.UserAgent(), "ollama/") }

// setBlobLocation tells ollama where to read the ranges of a blob. ollama needs this header even with status 200. The
// path includes the upstream, because the range requests use a different User-Agent.
func setBlobLocation(header http.Header, r *http.Request, q wire.Request) {
	if isOllama(r) {
		header.Set("Location", "/v2/"+q.Repo.String()+"/blobs/"+q.Digest.String())
	}
}
