package upstream

import (
	"log/slog"
	"net/url"
	"strings"
	"testing"
)

// Requests to a mirror must name the original registry in the ns query parameter, because the mirror may serve several
// registries (P16).
func TestNamespaceParameterSentOnlyToMirrors(t *testing.T) {
	for _, c := range []struct{ name, url, want string }{
		{"ghcr.io", "https://mirror.example", "ghcr.io"},
		{"ghcr.io", "https://mirror.example/cache/v2/", "ghcr.io"},
		{"ghcr.io", "https://ghcr.io:5000", "ghcr.io"},
		{"docker.io", "http://mirror.example", "docker.io"},
		{"own.example", "http://10.0.0.5:5000", "own.example"},
		{"ghcr.io", "", ""},
		{"ghcr.io", "https://GHCR.io:443", ""},
		{"own.example:443", "https://own.example", ""},
		{"ghcr.io", "https://mirror.example/v2/project", ""},
		{"docker.io", "", ""},
		{"docker.io", "https://index.docker.io", ""},
		{"docker.io", "https://registry.hub.docker.com:443", ""},
	} {
		cfg := Default()
		cfg.Name = c.name
		cfg.URL = c.url
		client, err := New(cfg, slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}

		target := client.registryURL(request{repository: "a/b", path: "tags/list", query: url.Values{"n": {"1"}}})
		if query := target.Query(); query.Get("ns") != c.want || query.Get("n") != "1" {
			t.Errorf("upstream %s at %q: request URL = %s; want query parameters n=1 and ns=%q",
				c.name, c.url, target, c.want)
		}
		client.Close()
	}
}

func TestNamespaceParameterAllowedInPaginationLink(t *testing.T) {
	const next = "/v2/a/b/tags/list?n=2&last=v1&ns=ghcr.io"
	if !isStandardTagPage(next) {
		t.Errorf("pagination link %q was treated as nonstandard; want its ns parameter accepted", next)
	}
}

func TestUserAgentMentionsDocker(t *testing.T) {
	if got := newRequest("GET", &url.URL{}).UserAgent(); !strings.Contains(got, "docker") {
		t.Errorf(`User-Agent = %q; want it to contain "docker"`, got)
	}
}
