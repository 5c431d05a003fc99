// Package kube is a minimal Kubernetes API client for the Helm chart's pods. It avoids client-go, which is larger than
// the rest of the program.
//
// Start with Open, which returns a Client that authenticates as the pod's service account. A Client is safe for
// concurrent use and does not retry requests.
package kube

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// AccountDir is where Kubernetes mounts a pod's service account credentials.
const AccountDir = "/var/run/secrets/kubernetes.io/serviceaccount"

// HostEnv is the environment variable that holds the API server's address. Kubernetes sets it in every container.
const HostEnv = "KUBERNETES_SERVICE_HOST"

const (
	callTimeout      = 10 * time.Second
	maxResponseBytes = 4 << 20 // larger than any object that etcd can store
)

// ErrNotFound means that an object does not exist.
var ErrNotFound = errors.New("not found")

// A Client calls a Kubernetes API server. It accesses namespaced objects in its service account's namespace.
type Client struct {
	address   string
	dir       string
	namespace string
	http      *http.Client
}

// Open returns a client for the API server at address (host:port). dir is normally AccountDir, and must contain the
// files token, ca.crt and namespace.
func Open(address, dir string) (*Client, error) {
	namespace, err := os.ReadFile(filepath.Join(dir, "namespace"))
	if err != nil {
		return nil, fmt.Errorf("read the service account: %w", err)
	}

	authority, err := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err != nil {
		return nil, fmt.Errorf("read the service account: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(authority) {
		return nil, fmt.Errorf("ca.crt in %s contains no valid certificate", dir)
	}

	transport := &http.Transport{
		TLSClientConfig:   &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12},
		DisableKeepAlives: true,
	}
	return &Client{
		address, dir, strings.TrimSpace(string(namespace)), &http.Client{Transport: transport, Timeout: callTimeout},
	}, nil
}

// call sends body as JSON and decodes the response into result. Either may be nil. For PATCH requests, body must be a
// JSON patch.
func (c *Client) call(ctx context.Context, method, path string, body, result any) error {
	request, err := c.newRequest(ctx, method, path, body)
	if err != nil {
		return err
	}

	response, err := c.http.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()

	decoder := json.NewDecoder(io.LimitReader(response.Body, maxResponseBytes))
	if response.StatusCode == http.StatusNotFound {
		return fmt.Errorf("%s %s: %w", method, path, ErrNotFound)
	}
	if response.StatusCode >= http.StatusMultipleChoices {
		var status struct{ Message string }
		_ = decoder.Decode(&status) // a proxy's error may not be JSON
		return fmt.Errorf("%s %s: %s: %s", method, path, response.Status, status.Message)
	}

	if result == nil {
		return nil
	}
	return decoder.Decode(result)
}

func (c *Client) newRequest(ctx context.Context, method, path string, body any) (*http.Request, error) {
	token, err := os.ReadFile(filepath.Join(c.dir, "token")) // the kubelet rotates the token hourly
	if err != nil {
		return nil, err
	}

	var content bytes.Buffer
	if body != nil {
		if err := json.NewEncoder(&content).Encode(body); err != nil {
			return nil, err
		}
	}

	request, err := http.NewRequestWithContext(ctx, method, "https://"+c.address+path, &content)
	if err != nil {
		return nil, err
	}

	request.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
	request.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/json-patch+json")
	}
	return request, nil
}
