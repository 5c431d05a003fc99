package main

import (
	"cmp"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

const (
	defaultHTTP = "http://127.0.0.1:5080"
	addressEnv  = "P2PCTL_ADDRESS"
	tokenEnv    = "P2PCTL_ADMIN_TOKEN_FILE"
	// maxTokenBytes is the size of the largest file with an admin token.
	maxTokenBytes = 4096
	// dialTimeout is how long a connection to a unix socket may take. The kernel answers without the node.
	dialTimeout = time.Second
)

// defaultSockets holds the sockets of an installed node, and of a node that was started in this directory.
var defaultSockets = []string{"/run/p2pd/p2pd.sock", "/var/lib/p2pd/p2pd.sock", "./.p2pd/p2pd.sock"}

// newClient returns a client for the node that the flags or the environment name, with the admin
// token if a token file is given and the address is HTTP. It does not connect. It refuses to send
// the token to another host, because HTTP is not encrypted.
func (a *app) newClient() (*adminapi.Client, error) {
	address, err := a.nodeAddress()
	if err != nil {
		return nil, err
	}
	client, err := adminapi.NewClient(address)
	if err != nil {
		return nil, err
	}
	path := cmp.Or(a.tokenFile, os.Getenv(tokenEnv))
	if path == "" || strings.HasPrefix(address, "unix:") {
		return client, nil
	}
	token, err := readToken(path)
	if err != nil {
		return nil, fmt.Errorf("admin token: %w", err)
	}
	if !client.Loopback() {
		return nil, fmt.Errorf("admin token: not sent to %s, because HTTP to another host is not encrypted", address)
	}
	return client.WithToken(token), nil
}

// nodeAddress returns the address of the node from the flags, or else from the environment. If
// neither is set, it returns the first default unix socket where a node listens, or else the
// default HTTP address.
func (a *app) nodeAddress() (string, error) {
	if a.address != "" {
		return a.address, nil
	}
	if a.socket == "" {
		if address := os.Getenv(addressEnv); address != "" {
			if _, err := adminapi.NewClient(address); err != nil {
				return "", fmt.Errorf("%s: %w", addressEnv, err)
			}
			return address, nil
		}
	}
	path := cmp.Or(a.socket, firstSocket(defaultSockets))
	if path == "" {
		return defaultHTTP, nil
	}
	absolute, err := filepath.Abs(path)
	if err != nil {
		return "", fmt.Errorf("socket %q: %w", path, err)
	}
	return "unix://" + absolute, nil
}

// firstSocket returns the first path with a socket that accepts a connection from this user, or "". It connects because a
// node that was killed leaves its socket behind.
func firstSocket(paths []string) string {
	for _, path := range paths {
		if c, err := net.DialTimeout("unix", path, dialTimeout); err == nil { //nolint:noctx // it cannot block for long
			_ = c.Close()
			return path
		}
	}
	return ""
}

// readToken returns the admin token in a file of one line, without surrounding spaces.
func readToken(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer func() { _ = file.Close() }()
	raw, err := io.ReadAll(io.LimitReader(file, maxTokenBytes))
	if err != nil {
		return "", err
	}
	token := strings.TrimSpace(string(raw))
	if token == "" || len(raw) == maxTokenBytes || strings.ContainsAny(token, "\r\n") {
		return "", fmt.Errorf("%s must contain one line with the token", path)
	}
	return token, nil
}
