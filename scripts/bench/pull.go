//go:build linux

package main

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	concurrentBlobs = 3
	readSize        = 1 << 20
	// pullTimeout is long enough that only a broken farm exceeds it.
	pullTimeout = 10 * time.Minute
)

// A client pulls images as a container engine would, but discards the content. It is safe for concurrent use.
type client struct {
	base   string // URL of the registry
	http   *http.Client
	verify bool   // verify blob digests, at some CPU cost
	token  string // optional bearer token
}

func (c *client) blob(ctx context.Context, digest string) error {
	r, err := c.get(ctx, "blobs/"+digest)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()

	sum := sha256.New()
	buffer := make([]byte, readSize)
	for err == nil {
		var n int
		n, err = r.Body.Read(buffer)
		if c.verify {
			_, _ = sum.Write(buffer[:n])
		}
	}

	if !errors.Is(err, io.EOF) {
		return fmt.Errorf("read %s: %w", digest, err)
	}
	if c.verify && "sha256:"+hex.EncodeToString(sum.Sum(nil)) != digest {
		return fmt.Errorf("received corrupt data for %s", digest)
	}
	return nil
}

// get sends a GET request for a path relative to the repository. It returns an error unless the status is 200.
func (c *client) get(ctx context.Context, path string) (*http.Response, error) {
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, c.base+"/v2/"+repo+"/"+path, nil)
	if err != nil {
		return nil, err
	}

	q.Header.Set("Accept", strings.Join(oci.ManifestTypes(), ", "))
	if c.token != "" {
		q.Header.Set("Authorization", "Bearer "+c.token)
	}

	r, err := c.http.Do(q)
	if err != nil {
		return nil, err
	}

	if r.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(io.LimitReader(r.Body, 512))
		_ = r.Body.Close()
		return nil, fmt.Errorf("GET %s: %s: %s", q.URL, r.Status, strings.TrimSpace(string(text)))
	}
	return r, nil
}

// authorize gets an anonymous token for the repository.
func (c *client) authorize(ctx context.Context, tokenURL string) error {
	query := url.Values{"service": {"registry.docker.io"}, "scope": {"repository:" + repo + ":pull"}}
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, tokenURL+"?"+query.Encode(), nil)
	if err != nil {
		return err
	}

	r, err := c.http.Do(q)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()

	var response struct{ Token string }
	if err := json.NewDecoder(r.Body).Decode(&response); err != nil || response.Token == "" {
		return errors.Join(fmt.Errorf("no token from %s: %s", tokenURL, r.Status), err)
	}
	c.token = response.Token
	return nil
}

// pull downloads the image's manifest, and then its blobs, three at a time as Docker does.
func (c *client) pull(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	defer c.http.CloseIdleConnections()

	r, err := c.get(ctx, "manifests/"+tag)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()

	var m v1.Manifest
	if err := json.NewDecoder(r.Body).Decode(&m); err != nil {
		return fmt.Errorf("read the manifest: %w", err)
	}

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(concurrentBlobs)
	for _, blob := range append([]v1.Descriptor{m.Config}, m.Layers...) {
		group.Go(func() error { return c.blob(ctx, blob.Digest.String()) })
	}
	return group.Wait()
}

// pullConcurrently pulls on all clients concurrently. It returns the elapsed time and each client's error.
func pullConcurrently(ctx context.Context, clients []*client) (seconds float64, errs []error) {
	began := time.Now()
	errs = make([]error, len(clients))
	var pulls sync.WaitGroup
	for i, c := range clients {
		pulls.Go(func() { errs[i] = c.pull(ctx) })
	}
	pulls.Wait()

	return time.Since(began).Seconds(), errs
}

// pullThrough pulls the image through all nodes concurrently and returns the elapsed time.
func pullThrough(ctx context.Context, nodes []*procfarm.Node) (seconds float64, err error) {
	var clients []*client
	for _, n := range nodes {
		transport := &http.Transport{DisableCompression: true, ReadBufferSize: 64 << 10}
		clients = append(clients, &client{base: n.Registry, http: &http.Client{Transport: transport}})
	}
	seconds, errs := pullConcurrently(ctx, clients)
	return seconds, errors.Join(errs...)
}
