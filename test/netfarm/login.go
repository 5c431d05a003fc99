package netfarm

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
)

// A Login holds registry credentials.
type Login struct{ User, Password string }

func (l Login) pair() string { return l.User + ":" + l.Password }

// LoginFile writes a credentials file in the format of `docker login` and `podman login` and returns its path. logins
// is keyed by registry. podman takes the file as --authfile. docker takes its directory as --config, and crane as
// DOCKER_CONFIG.
func (h *Host) LoginFile(name string, logins map[string]Login) (string, error) {
	type auth struct {
		Auth string `json:"auth"`
	}
	auths := map[string]auth{}
	for registry, login := range logins {
		auths[registry] = auth{base64.StdEncoding.EncodeToString([]byte(login.pair()))}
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
		return "", fmt.Errorf("write logins on %s: %w", h.name, err)
	}
	return file, nil
}

// Login runs `docker login` for Docker Hub, and returns a client of the same daemon that uses these credentials.
func (d *Docker) Login(ctx context.Context, who Login) (*Docker, error) {
	as := *d
	as.config = filepath.Join(d.host.dir, "logins", "docker-"+who.User)
	_, err := as.CLI(ctx, "login", "--username", who.User, "--password", who.Password)
	return &as, err
}
