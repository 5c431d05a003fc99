package netfarm

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
)

// Credentials holds a user name and password for a registry.
type Credentials struct{ User, Password string }

func (c Credentials) pair() string { return c.User + ":" + c.Password }

// CredentialsFile writes credentials, keyed by registry, to a file in `docker login` format and returns its path. Pass
// this path to podman with --authfile. Pass its parent directory to docker (--config) or crane (DOCKER_CONFIG).
func (h *Host) CredentialsFile(name string, credentials map[string]Credentials) (string, error) {
	type auth struct {
		Auth string `json:"auth"`
	}
	auths := map[string]auth{}
	for registry, creds := range credentials {
		auths[registry] = auth{base64.StdEncoding.EncodeToString([]byte(creds.pair()))}
	}

	file := filepath.Join(h.dir, "logins", name, "config.json")
	raw, err := json.Marshal(map[string]any{"auths": auths})
	if err == nil {
		err = os.MkdirAll(filepath.Dir(file), 0o700)
	}
	if err == nil {
		err = os.WriteFile(file, raw, 0o600)
	}
	if err != nil {
		return "", fmt.Errorf("write credentials on %s: %w", h.name, err)
	}
	return file, nil
}

// Login runs `docker login` for Docker Hub. It returns a copy of d that uses the credentials; d is unchanged.
func (d *Docker) Login(ctx context.Context, creds Credentials) (*Docker, error) {
	loggedIn := *d
	loggedIn.config = filepath.Join(d.host.dir, "logins", "docker-"+creds.User)
	_, err := loggedIn.CLI(ctx, "login", "--username", creds.User, "--password", creds.Password)
	return &loggedIn, err
}
