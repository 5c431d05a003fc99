package main

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/support/kube"
)

const (
	defaultHTTP = "http://127.0.0.1:5080"
	addressEnv  = "P2PCTL_ADDRESS"
	// dialTimeout is the timeout for connecting to a Unix socket. It can be short, because the kernel accepts the
	// connection even if the node is busy.
	dialTimeout = time.Second
)

// defaultSockets lists the socket paths for an installed node and for a node started in the current directory.
var defaultSockets = []string{
	adminclient.RunDir + "/p2pd.sock", adminclient.StateDir + "/p2pd.sock", "./.p2pd/p2pd.sock",
}

// newClient returns a client for the node selected by the flags or the environment. It does not connect.
func (a *app) newClient() (*adminclient.Client, error) {
	address, err := a.nodeAddress()
	if err != nil {
		return nil, err
	}

	client, err := clientFor(address)
	if err != nil {
		return nil, err
	}

	client.TrustedUsers = trustedUsers()
	client.UserAgent = "p2pctl"
	if user := os.Getenv("SUDO_USER"); user != "" {
		client.UserAgent += " (sudo by " + url.PathEscape(user) + ")"
	}
	return client, nil
}

// trustedUsers returns the additional UIDs that the client trusts to listen on the node's socket: the service user, and
// the user who ran sudo.
func trustedUsers() []int {
	uids := adminclient.InstalledUsers()
	if uid, err := strconv.Atoi(os.Getenv("SUDO_UID")); err == nil {
		uids = append(uids, uid)
	}
	return uids
}

// nodeAddress returns the address to connect to. In order of preference, it uses the command-line flags, the
// environment, the first default socket that accepts a connection, and defaultHTTP.
func (a *app) nodeAddress() (string, error) {
	if a.address != "" {
		return a.address, nil
	}

	if a.socket == "" {
		if address := os.Getenv(addressEnv); address != "" {
			if _, err := clientFor(address); err != nil {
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

// firstSocket returns the first socket in paths that the current user can connect to, or "" if there is none. Checking
// that the file exists is not enough, because a killed node leaves a stale socket behind.
func firstSocket(paths []string) string {
	for _, path := range paths {
		if c, err := net.DialTimeout("unix", path, dialTimeout); err == nil { //nolint:noctx // it cannot block for long
			_ = c.Close()
			return path
		}
	}
	return ""
}

// mayBeStoppedService reports whether err suggests that the local p2pd service is stopped. It always returns false in a
// Kubernetes pod, where p2pd does not run as a systemd service.
func mayBeStoppedService(err *adminclient.UnreachableError) bool {
	isLocal := err.Address == defaultHTTP || strings.HasPrefix(err.Address, "unix://")
	hasNoListener := errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, os.ErrNotExist)
	return isLocal && hasNoListener && !inPod()
}

func inPod() bool { return os.Getenv(kube.HostEnv) != "" }
