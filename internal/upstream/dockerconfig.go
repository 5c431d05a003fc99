package upstream

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// DockerConfig returns a CredentialSource that reads the credentials for host from the Docker configuration file at
// path (config.json, or podman's auth.json). If the file specifies a credential helper for host, the CredentialSource
// runs it. For Docker Hub, use "https://index.docker.io/v1/" as host.
//
// The credentials package in oras-go is unsuitable here. It applies path-specific entries to the whole host, includes
// helper output in errors, and passes helpers the full environment, which may contain the farm's token.
func DockerConfig(path, host string) CredentialSource { return dockerConfigSource{path, host} }

type dockerConfigSource struct{ path, host string }

type dockerFile struct {
	Auths       map[string]dockerAuth `json:"auths"`
	CredHelpers map[string]string     `json:"credHelpers"`
	CredsStore  string                `json:"credsStore"`
}

type dockerAuth struct {
	Auth          string `json:"auth"` // base64 of name:password
	Username      string `json:"username"`
	Password      string `json:"password"`
	IdentityToken string `json:"identitytoken"`
	RegistryToken string `json:"registrytoken"`
}

// Credentials runs the credential helper for the host, or else the default helper. If that yields no credentials, it
// uses the file's "auths" section.
func (d dockerConfigSource) Credentials(ctx context.Context) (Credentials, error) {
	raw, err := readCredentialFile(d.path)
	if err != nil {
		return Credentials{}, fmt.Errorf("docker configuration: %w", err)
	}

	var file dockerFile
	if json.Unmarshal(raw, &file) != nil { // omit the JSON error, which may quote a secret
		return Credentials{}, fmt.Errorf("docker configuration %s: invalid JSON", d.path)
	}

	helper := file.CredsStore
	if name, ok := lookUpHost(file.CredHelpers, d.host); ok {
		helper = name
	}
	if helper != "" {
		creds, err := Helper(helper, d.host).Credentials(ctx)
		if !errors.Is(err, errNoCredentials) {
			return creds, err
		}
	}

	auth, ok := lookUpHost(file.Auths, d.host)
	if !ok {
		return Credentials{}, fmt.Errorf("docker configuration %s: %w for %s", d.path, errNoCredentials, d.host)
	}

	creds, err := auth.credentials()
	if err != nil {
		return Credentials{}, fmt.Errorf("docker configuration %s: entry for %s: %w", d.path, d.host, err)
	}
	return creds, nil
}

var errNoCredentials = errors.New("no credentials")

func (a dockerAuth) credentials() (Credentials, error) {
	creds := Credentials{
		Username:      a.Username,
		Password:      Secret(a.Password),
		IdentityToken: Secret(a.IdentityToken),
		Token:         Secret(a.RegistryToken),
	}

	if a.Auth != "" {
		raw, err := base64.StdEncoding.DecodeString(a.Auth)
		name, password, ok := strings.Cut(string(raw), ":")
		if err != nil || !ok {
			return Credentials{}, errors.New(`"auth" must be a base64-encoded username:password pair`)
		}
		creds.Username, creds.Password = name, Secret(strings.Trim(password, "\x00"))
	}

	if creds.isZero() {
		return Credentials{}, errNoCredentials
	}
	return creds, nil
}

// lookUpHost returns the value for host. The map's keys may be host names or registry URLs.
func lookUpHost[V any](entries map[string]V, host string) (value V, ok bool) {
	if value, ok = entries[host]; ok {
		return value, true
	}

	want := registryHost(host)
	for _, key := range slices.Sorted(maps.Keys(entries)) {
		if at := registryHost(key); at != "" && at == want {
			return entries[key], true
		}
	}
	return value, false
}

// registryHost extracts the host name from a Docker configuration key, such as "https://index.docker.io/v1/". It
// returns "" if the key applies only to a specific path. Docker Hub's host names are normalized to "docker.io".
func registryHost(key string) string {
	if _, after, ok := strings.Cut(key, "://"); ok {
		key = after
	}

	host, path, _ := strings.Cut(key, "/")
	switch strings.Trim(path, "/") {
	case "", "v1", "v2":
	default:
		return ""
	}

	switch host {
	case "index.docker.io", "registry-1.docker.io": // Docker and podman use different names for Docker Hub
		return "docker.io"
	}
	return host
}
