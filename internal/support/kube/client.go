// Package kube makes the few calls to the Kubernetes API that the pods of the Helm chart need.
//
// It speaks JSON over HTTPS as the pod's service account. client-go would be larger than all the rest of the program.
// The package does not retry. A Client may be used by many goroutines at once.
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

// AccountDir is where a pod has the files of its service account.
const AccountDir = "/var/run/secrets/kubernetes.io/serviceaccount"

// HostEnv is the variable with the address of the API server. Every container of a cluster has it.
const HostEnv = "KUBERNETES_SERVICE_HOST"

const (
	callTimeout      = 10 * time.Second
	maxResponseBytes = 4 << 20 // more than etcd stores for one object
)

// ErrNotFound means that an object does not exist.
var ErrNotFound = errors.New("not found")

// A Client calls one API server. Secrets, Services and DaemonSets are those in the namespace of its service account.
type Client struct {
	address   string
	dir       string
	namespace string
	http      *http.Client
}

// Open returns a client for the API server at host:port. dir has the files token, ca.crt and namespace, like
// AccountDir.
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
		TLSClientConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}, DisableKeepAlives: true,
	}
	return &Client{
		address, dir, strings.TrimSpace(string(namespace)), &http.Client{Transport: transport, Timeout: callTimeout},
	}, nil
}

// call sends body as JSON, and decodes the response into result. Both may be nil. The body of a PATCH is a JSON patch.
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

// newRequest returns a request with body as JSON, authenticated with the service account's current token.
func (c *Client) newRequest(ctx context.Context, method, path string, body any) (*http.Request, error) {
	token, err := os.ReadFile(filepath.Join(c.dir, "token")) // the kubelet replaces it every hour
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
