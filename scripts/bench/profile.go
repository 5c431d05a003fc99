//go:build linux

package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"github.com/pullonce/pullonce/test/procfarm"
)

const profileURL = "http://localhost/debug/pprof/profile?seconds=5"

// startProfiles starts collecting a CPU profile from each admin socket if -profile is set. The file names include
// label, to distinguish pulls within a benchmark. Each run overwrites the previous run's files.
func (b *bench) startProfiles(ctx context.Context, label string, sockets ...string) (wait func()) {
	if b.profile == "" {
		return func() {}
	}

	var group sync.WaitGroup
	for i, socket := range sockets {
		path := filepath.Join(b.profile, fmt.Sprintf("%s-%s-%d.prof", b.name, label, i))
		group.Go(func() {
			if err := writeProfile(ctx, socket, path); err != nil {
				b.logf("  no profile %s: %v", path, err)
			}
		})
	}
	return group.Wait
}

func adminSockets(nodes ...*procfarm.Node) (sockets []string) {
	for _, n := range nodes {
		sockets = append(sockets, strings.TrimPrefix(n.Admin().Address(), "unix://"))
	}
	return sockets
}

func writeProfile(ctx context.Context, socket, path string) error {
	raw, err := getFromSocket(ctx, socket, profileURL)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, raw, 0o644)
}

func getFromSocket(ctx context.Context, socket, url string) ([]byte, error) {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}

	q, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}

	r, err := (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(q)
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Body.Close() }()

	if r.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s: %s", url, r.Status)
	}
	return io.ReadAll(r.Body)
}
