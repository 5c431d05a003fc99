package engineconfig

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/engine/registriesconf"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

// checkPodman returns nil if podman reports m as the first mirror of each upstream.
func checkPodman(ctx context.Context, e Engine, m Mirror) error {
	out, err := output(ctx, "podman", "info", "--format", "{{json .Registries}}")
	if err != nil {
		return err
	}

	err = e.CheckPodmanRegistries(out, m)
	if errors.Is(err, ErrInactive) {
		return fmt.Errorf("%w%s", err, overrideAdvice(e))
	}
	return err
}

// overrideAdvice returns a suffix for an error message if the current user has a registries.conf, or "" otherwise. That
// file makes Podman ignore the system's registries.conf and its drop-ins.
func overrideAdvice(e Engine) string {
	home, err := os.UserHomeDir()
	path := filepath.Join(home, ".config/containers/registries.conf")
	if err != nil || !filestat.Exists(path) {
		return ""
	}
	return fmt.Sprintf("; %s overrides the mirror: move its settings to %s, and delete it",
		path, filepath.Join(e.Dir, "registries.conf"))
}

// ManualReload returns the step that the operator must take after the engine's files change, or "" if there is none.
func (e Engine) ManualReload() string {
	if e.Name != "podman" {
		return ""
	}
	return "A running Podman API service keeps its old settings. To reload them, run sudo systemctl try-restart " +
		"podman.service after this command. For a rootless service, run systemctl --user try-restart podman.service."
}

// CheckPodmanRegistries is like Check, but takes the "registries" field of Podman's info response instead of querying
// Podman.
func (e Engine) CheckPodmanRegistries(response []byte, m Mirror) error {
	var registries map[string]json.RawMessage // the "search" value has a different type
	if err := json.Unmarshal(response, &registries); err != nil {
		return err
	}

	files, _ := localFiles().podmanFiles(e) // Podman has loaded the files, so they are valid
	for _, name := range m.Upstreams {
		var r struct {
			Blocked bool
			Mirrors []struct{ Location string }
		}
		_ = json.Unmarshal(registries[name], &r) // fails if Podman has no entry for the registry

		usesNode := len(r.Mirrors) > 0 && m.serves(name, r.Mirrors[0].Location)
		if !usesNode && !r.Blocked && files.unmirroredReason(e, name) == "" {
			return fmt.Errorf("%w for %s", ErrInactive, name)
		}
	}
	return nil
}

// reloadActiveCRIO makes a running CRI-O read the files that it shares with Podman.
func reloadActiveCRIO(ctx context.Context) error {
	if !isActive(ctx, "crio") {
		return nil
	}
	_, err := output(ctx, "systemctl", "reload", "crio")
	return err
}

// checkCRIO returns nil if CRI-O is running. CRI-O does not report its mirrors.
func checkCRIO(ctx context.Context, e Engine, _ Mirror) error {
	_, err := criStatus(ctx, e.Socket)
	return err
}

func inspectRegistries(ctx context.Context, e Engine, m Mirror) (prober, error) {
	if err := e.Check(ctx, Mirror{}); err != nil { // an empty Mirror only checks that the engine responds
		return prober{}, err
	}

	files, err := localFiles().podmanFiles(e)
	p := prober{probe: probePodman, advice: overrideAdvice(e)}
	proxy := *httpproxy.FromEnvironment()
	if e.Socket != "" {
		p.probe = e.probeCRI
		proxy = unitProxy(ctx, "crio.service")
	}

	if files.effective[m.HostedAddress()] != nil {
		p.ownNames = e.resolvedLocally(m, m.HostedAddress())
	}
	for _, registry := range m.all() {
		p.namespaces = append(p.namespaces, files.operators.Namespaces(registry)...)
	}

	p.settings = func(prefix string) registrySettings {
		s := files.settings(prefix, m)
		s.proxy = proxy
		s.caFile = func(host string) string { return findCA(host, filepath.Join(e.Dir, "certs.d"), dockerCertsDir) }
		return s
	}
	p.expect = func(prefix string) Route { return files.route(e, prefix, m) }
	return p, err
}

// route predicts how the engine pulls the images whose names start with prefix, after setup.
func (f podmanFiles) route(e Engine, prefix string, m Mirror) Route {
	own, _ := f.operators.For(prefix)
	isNode := func(mirror registriesconf.Entry) bool { return m.serves(prefix, mirror.Location()) }
	if reason := f.skipReason(e, prefix); reason != "" && !slices.ContainsFunc(own.Mirrors(), isNode) {
		return Route{Registry: prefix, Coverage: BypassesFarm, Reason: reason}
	}

	reason := e.Name + " does not send credentials to mirrors, so it bypasses the farm for private images that " +
		"are not shared"
	if bypassed := f.bypassedNamespaces(prefix, m); len(bypassed) > 0 {
		reason += "; it also bypasses the farm for " + strings.Join(bypassed, ", ")
	}
	return Route{Registry: prefix, Coverage: PublicOnly, Reason: reason}
}

// bypassedNamespaces returns the parts of a registry for which an entry makes the engine pull without the node.
func (f podmanFiles) bypassedNamespaces(registry string, m Mirror) []string {
	all := f.allOperators()
	return slices.DeleteFunc(all.Namespaces(registry), func(prefix string) bool {
		entry := f.effective[prefix]
		if entry == nil {
			entry = all[prefix]
		}
		return m.isInURL(entry.FirstSource()) || (entry.IsBlocked() && len(entry.Mirrors()) == 0)
	})
}

// settings returns the mirrors that the operator has configured for a prefix.
func (f podmanFiles) settings(prefix string, m Mirror) registrySettings {
	own, _ := f.operators.For(prefix)
	s := registrySettings{mirrors: mirrorURLs(own, prefix, m)}
	if m.isInURL(f.effective[prefix].FirstSource()) {
		s.behindNode = mirrorURLs(f.effective[prefix], prefix, m)
	}
	return s
}

// mirrorURLs returns the URLs of the mirrors in the entry for prefix, excluding the node. To match the format of an
// upstream's url setting, it removes the prefix's namespace, and inserts /v2/ before any remaining path.
func mirrorURLs(entry registriesconf.Entry, prefix string, m Mirror) (urls []string) {
	_, namespace, _ := strings.Cut(prefix, "/")
	for _, mirror := range entry.Mirrors() {
		if m.isInURL(mirror.Location()) {
			continue
		}

		location := strings.Replace(strings.TrimSuffix(mirror.Location(), "/"+namespace), "/", "/v2/", 1)
		urls = append(urls, "https://"+location)
		if mirror.IsInsecure() {
			urls = append(urls, "http://"+location)
		}
	}
	return urls
}

func probePodman(ctx context.Context, m Mirror, registry string) error {
	return probe(ctx, m, registry, func(ctx context.Context, image string, begin func()) error {
		return pullWithCLI(ctx, nil, "{}", begin, func(file string) []string {
			return []string{"podman", "pull", "--authfile", file, image}
		})
	})
}
