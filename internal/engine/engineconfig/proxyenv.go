package engineconfig

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/net/http/httpproxy"
)

type environment map[string]string

// proxySettings holds dockerd's proxy and CA settings, excluding any added by setup.
type proxySettings struct {
	HTTP     string `json:"http-proxy"`
	HTTPS    string `json:"https-proxy"`
	NoProxy  string `json:"no-proxy"`
	certFile string
	certDirs string
}

// newProxySettings combines dockerd's environment with the "proxies" value from daemon.json. The daemon.json settings
// take precedence.
func newProxySettings(env environment, proxies string) (proxySettings, error) {
	var s proxySettings
	if err := json.Unmarshal([]byte(cmp.Or(proxies, "{}")), &s); err != nil {
		return s, fmt.Errorf("invalid proxies setting in %s: %w", daemonFile, err)
	}

	s.HTTP = cmp.Or(s.HTTP, env["HTTP_PROXY"], env["http_proxy"])
	s.HTTPS = cmp.Or(s.HTTPS, env["HTTPS_PROXY"], env["https_proxy"])
	s.NoProxy = cmp.Or(s.NoProxy, env["NO_PROXY"], env["no_proxy"])
	s.certFile = env["SSL_CERT_FILE"]
	s.certDirs = cmp.Or(env["SSL_CERT_DIR"], "/etc/ssl/certs:/etc/pki/tls/certs") // the defaults of crypto/x509
	return s, nil
}

func (s proxySettings) config() httpproxy.Config {
	return httpproxy.Config{HTTPProxy: s.HTTP, HTTPSProxy: s.HTTPS, NoProxy: s.NoProxy}
}

// forProxy returns the registry proxy's environment, which contains dockerd's original settings.
func (s proxySettings) forProxy() environment {
	env := environment{"SSL_CERT_FILE": s.certFile, "SSL_CERT_DIR": s.certDirs}
	env.setBothCases("HTTP_PROXY", s.HTTP)
	env.setBothCases("HTTPS_PROXY", s.HTTPS)
	env.setBothCases("NO_PROXY", s.NoProxy)
	return env
}

// forDockerd returns the environment variables for dockerd. They make dockerd connect to the given addresses through
// the registry proxy, and add trustedDir to the trusted certificate directories.
func (s proxySettings) forDockerd(addresses []string, trustedDir string) environment {
	kept := slices.DeleteFunc(strings.Split(s.NoProxy, ","), func(entry string) bool {
		return slices.ContainsFunc(addresses, func(address string) bool { return isExempt(address, entry) })
	})

	env := environment{"SSL_CERT_DIR": trustedDir + ":" + s.certDirs}
	env.setBothCases("HTTPS_PROXY", proxyURL)
	env.setBothCases("NO_PROXY", strings.Join(kept, ","))
	if s.HTTP != "" {
		// Send plain HTTP through the registry proxy too, because dockerd no longer has the operator's full NO_PROXY
		// list. The registry proxy still applies the full list.
		env.setBothCases("HTTP_PROXY", proxyURL)
	}
	return env
}

// isExempt reports whether address matches the given NO_PROXY value.
func isExempt(address, noProxy string) bool {
	config := httpproxy.Config{HTTPSProxy: proxyURL, NoProxy: noProxy}
	proxy, _ := config.ProxyFunc()(&url.URL{Scheme: "https", Host: address})
	return proxy == nil
}

func (env environment) setBothCases(name, value string) {
	env[name], env[strings.ToLower(name)] = value, value
}

// file returns env in the format of systemd's EnvironmentFile.
func (env environment) file() string {
	escape := strings.NewReplacer(`\`, `\\`, `"`, `\"`, "$", `\$`, "`", "\\`")
	var text strings.Builder
	text.WriteString(writtenByProxySetup)
	for _, name := range slices.Sorted(maps.Keys(env)) {
		fmt.Fprintf(&text, "%s=\"%s\"\n", name, escape.Replace(env[name]))
	}
	return text.String()
}

var (
	shellWord = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|\S+`)
	escaped   = regexp.MustCompile(`\\(.)`)
)

// unquote removes systemd-style quotes and escapes from a value.
func unquote(text string) string {
	if len(text) > 1 && text[0] == '\'' {
		return strings.TrimSuffix(text[1:], "'")
	}

	for _, quote := range []string{`"`, `$'`} {
		if inner, ok := strings.CutPrefix(text, quote); ok {
			text = strings.TrimSuffix(inner, quote[len(quote)-1:])
			break
		}
	}
	return escaped.ReplaceAllString(text, "$1")
}

// addLines parses the NAME=VALUE lines in text and adds them to env. A trailing backslash continues a line.
func (env environment) addLines(text string) {
	for line := range strings.Lines(strings.ReplaceAll(text, "\\\n", "")) {
		if name, value, ok := strings.Cut(line, "="); ok {
			env[strings.TrimSpace(name)] = unquote(strings.TrimSpace(value))
		}
	}
}

// addUnit adds a systemd unit's environment variables to env. properties is the unit's "systemctl show" output. skip is
// the path of an environment file to ignore.
func (env environment) addUnit(properties, skip string) error {
	var files []string
	for line := range strings.Lines(properties) {
		if pattern, ok := strings.CutPrefix(line, "EnvironmentFiles="); ok {
			pattern, _, _ = strings.Cut(pattern, " (ignore_errors=")
			paths, _ := filepath.Glob(pattern)
			files = append(files, paths...)
		} else if words, ok := strings.CutPrefix(line, "Environment="); ok {
			for _, word := range shellWord.FindAllString(words, -1) {
				name, value, _ := strings.Cut(unquote(word), "=")
				env[name] = value
			}
		}
	}

	for _, path := range files { // files have priority, see systemd.exec(5)
		if path == skip {
			continue
		}
		file, err := read(path)
		if err != nil {
			return err
		}
		env.addLines(file.Text)
	}

	return nil
}

// unitEnvironment returns the environment that systemd would give the named service, ignoring the environment file at
// the path skip. By skipping the file that setup wrote, callers can recover the operator's settings, which the running
// dockerd no longer reports.
func unitEnvironment(ctx context.Context, name, skip string) (environment, error) {
	defaults, err := output(ctx, "systemctl", "show-environment")
	if err != nil {
		return nil, err
	}
	unit, err := output(ctx, "systemctl", "show", "--property=Environment,EnvironmentFiles", name)
	if err != nil {
		return nil, err
	}

	env := environment{}
	env.addLines(string(defaults))
	return env, env.addUnit(string(unit), skip)
}
