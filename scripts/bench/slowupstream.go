//go:build linux

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// slowHosts is the size of a farm behind a slow upstream link.
const slowHosts = 3

// measureSlowUpstream compares pulls through a node with a pull without one, on an upstream link of 4 Mbit/s.
func measureSlowUpstream(ctx context.Context, b *bench, s *sheet) (err error) {
	image, err := b.image(190, layers(12, 2*mib)...)
	if err != nil {
		return err
	}
	f, err := b.shapedFarm(ctx, image)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	f.hosts = f.hosts[:slowHosts]
	f.hub.SetRate(4e6 / 8)

	without := s.line("one pull without Pullonce", "s", nil)
	var ways []func(direct float64) error
	for _, atOnce := range []int{concurrentBlobs, len(image.Layers)} {
		ratio := s.line(fmt.Sprintf("pull ÷ one without, %d layers at once", atOnce), "", atMost(1.1))
		copies := s.line(fmt.Sprintf("copies from the upstream, %d layers at once", atOnce), "", atMost(1))
		ways = append(ways, func(direct float64) error {
			took, err := f.timeCold(ctx, func() error { return pullLayers(ctx, nodeClient(f.hosts[0]), image, atOnce) })
			ratio(took / direct)
			copies(float64(f.hub.Stats().BlobBytes) / float64(image.UniqueBytes()))
			return err
		})
	}
	for range b.runs {
		start := time.Now()
		if err := f.pullDirectly(ctx, image); err != nil {
			return err
		}
		direct := time.Since(start).Seconds()
		without(direct)
		for _, measure := range ways {
			if err := measure(direct); err != nil {
				return err
			}
		}
	}
	return nil
}

// measureFarUpstream compares a pull through a node with a pull without one, when each connection to the upstream is
// slow.
func measureFarUpstream(ctx context.Context, b *bench, s *sheet) (err error) {
	image, err := b.image(192, b.size(100_000_000))
	if err != nil {
		return err
	}
	f, err := b.shapedFarm(ctx, image)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	f.hosts = f.hosts[:slowHosts]
	if err := f.unshape(ctx); err != nil {
		return err
	}
	if _, err := f.AddWAN(ctx, 150*time.Millisecond, netfarm.NetworkLink{}, f.hubHost); err != nil {
		return err
	}
	// This limits each response. Both clients speak HTTP/1.1, so a connection has one response at a time.
	f.hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Slow, Rate: 5e6})

	ratio := s.line("pull ÷ one without Pullonce", "", atMost(0.5))
	with := s.line("pull through a node", "s", nil)
	without := s.line("pull without Pullonce", "s", nil)
	copies := s.line("copies that the nodes read from the upstream", "", nil)
	for range b.runs {
		// The pulls share no limit, so they can run at the same time.
		var node, direct float64
		_, err := f.timeCold(ctx, func() error {
			var group errgroup.Group
			start := time.Now()
			group.Go(func() error {
				defer func() { node = time.Since(start).Seconds() }()
				return pullLayers(ctx, nodeClient(f.hosts[1]), image, 1)
			})
			group.Go(func() error {
				defer func() { direct = time.Since(start).Seconds() }()
				return f.pullDirectly(ctx, image)
			})
			return group.Wait()
		})
		if err != nil {
			return err
		}
		ratio(node / direct)
		with(node)
		without(direct)
		copies(float64(f.hub.Stats().BlobBytes)/float64(image.Layers[0].Size) - 1)
	}
	return nil
}

// unshape removes the limits from the links of the hosts and the upstream.
func (f *shapedFarm) unshape(ctx context.Context) error {
	errs := []error{f.hubHost.Shape(ctx, netfarm.NetworkLink{})}
	for _, h := range f.hosts {
		errs = append(errs, h.Shape(ctx, netfarm.NetworkLink{}))
	}
	return errors.Join(errs...)
}

// pullDirectly pulls an image from the upstream to the first host, without a node.
func (f *shapedFarm) pullDirectly(ctx context.Context, image *images.Image) error {
	authorities, err := os.ReadFile(f.CAFile())
	if err != nil {
		return err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authorities)
	c := &client{base: f.hub.URL(), check: true, http: &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS13},
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			_, port, _ := net.SplitHostPort(address) // all of the stand-in's names are on its host
			return f.hosts[0].Dial(ctx, network, net.JoinHostPort(f.hubHost.Addr().String(), port))
		},
	}}}
	defer c.close()
	if err := c.authorize(ctx, f.hub.TokenURL(), repo); err != nil {
		return err
	}
	return pullLayers(ctx, c, image, concurrentBlobs)
}

func nodeClient(h *netfarm.Host) *client {
	return &client{base: "http://127.0.0.1:5000", http: h.Client(), check: true}
}

// pullLayers gets the manifest of an image, and then its layers, atOnce at a time.
func pullLayers(ctx context.Context, c *client, image *images.Image, atOnce int) error {
	if _, err := c.manifest(ctx, repo, tag); err != nil {
		return err
	}
	var group errgroup.Group
	group.SetLimit(atOnce)
	for _, layer := range image.Layers {
		group.Go(func() error {
			_, err := c.blob(ctx, repo, layer.Digest.String())
			return err
		})
	}
	return group.Wait()
}

// timeCold starts nodes without data, and returns the seconds that pull takes.
func (f *shapedFarm) timeCold(ctx context.Context, pull func() error) (_ float64, err error) {
	defer func() { err = errors.Join(err, f.clear()) }()
	if err := f.start(ctx); err != nil {
		return 0, err
	}
	wait(ctx, announceTime)
	f.hub.Reset()
	start := time.Now()
	err = pull()
	return time.Since(start).Seconds(), err
}

// measureRanges compares two hosts that read a layer in many ranges at once with one host that reads it whole, at 1
// MiB/s.
func measureRanges(ctx context.Context, b *bench, s *sheet) (err error) {
	const parts = 16
	image, err := b.image(191, 33_000_000) // the parts end within pieces
	if err != nil {
		return err
	}
	f, err := b.shapedFarm(ctx, image)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	f.hosts = f.hosts[:slowHosts]
	f.hub.SetRate(mib)

	layer := image.Layers[0]
	whole := s.line("one host reads the layer whole", "s", nil)
	ratio := s.line("two hosts in ranges ÷ one host whole", "", atMost(1.3))
	copies := s.line("copies from the upstream", "", atMost(1.1))
	for range b.runs {
		alone, err := f.timeCold(ctx, func() error { return pullLayers(ctx, nodeClient(f.hosts[0]), image, 1) })
		if err != nil {
			return err
		}
		took, err := f.timeCold(ctx, func() error {
			var group errgroup.Group
			for _, h := range f.hosts[:2] {
				for i := range int64(parts) {
					group.Go(func() error {
						return readRange(ctx, nodeClient(h), layer, layer.Size*i/parts, layer.Size*(i+1)/parts)
					})
				}
			}
			return group.Wait()
		})
		if err != nil {
			return err
		}
		whole(alone)
		ratio(took / alone)
		copies(float64(f.hub.Stats().BlobBytes) / float64(layer.Size))
	}
	return nil
}

// readRange reads and discards the bytes [from, to) of a blob.
func readRange(ctx context.Context, c *client, blob images.Blob, from, to int64) error {
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, c.base+"/v2/"+repo+"/blobs/"+blob.Digest.String(), nil)
	if err != nil {
		return err
	}
	q.Header.Set("Range", fmt.Sprintf("bytes=%d-%d", from, to-1))
	r, err := c.http.Do(q)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()
	n, err := io.Copy(io.Discard, r.Body)
	if err == nil && n != to-from {
		return fmt.Errorf("range at %d: %s with %d bytes of %d", from, r.Status, n, to-from)
	}
	return err
}
