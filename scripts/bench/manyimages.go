//go:build linux

package main

import (
	"archive/tar"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/opencontainers/go-digest"
	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"golang.org/x/net/websocket"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	fewImages, manyImages = 1000, 10_000
	// listRepeats is the number of commands in each measurement, because CPU times have a resolution of 10 ms.
	listRepeats = 10
	// dashboardUpdates is the number of image lists that the dashboard receives during its measurement.
	dashboardUpdates = 2
)

// measureManyImages measures the CPU time of the operations that depend on the number of hosted images. They share a
// farm, because filling it takes most of the time.
func measureManyImages(ctx context.Context, b *bench, r *result) error {
	all, err := b.smallImages(ctx, int(b.size(manyImages)))
	if err != nil {
		return err
	}

	for _, c := range []struct{ images, servers int64 }{{fewImages, servers}, {fewImages, 1}, {manyImages, 1}} {
		stored := all[:b.size(c.images)]
		err := b.withServers(ctx, int(c.servers), func(nodes []*procfarm.Node) error {
			if err := importAll(ctx, nodes[0], stored); err != nil {
				return err
			}
			if err := awaitIdle(ctx, nodes); err != nil {
				return err
			}

			if err := measureExport(ctx, nodes, len(stored), r); err != nil || len(nodes) > 1 {
				return err
			}
			return measureListings(ctx, nodes[0], len(stored), stored[0].name(), r)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (i smallImage) name() string { return i.repo + ":" + i.tag }

// importAll adds the images to the farm as one archive, which is faster than pushing them.
func importAll(ctx context.Context, n *procfarm.Node, all []smallImage) error {
	files := map[string][]byte{v1.ImageLayoutFile: []byte(`{"imageLayoutVersion":"1.0.0"}`)}
	pathOf := func(d digest.Digest) string { return "blobs/sha256/" + d.Encoded() }
	index := v1.Index{SchemaVersion: 2}

	var err error
	for _, image := range all {
		for _, blob := range image.Blobs() {
			if files[pathOf(blob.Digest)], err = os.ReadFile(blob.Path); err != nil {
				return err
			}
		}
		files[pathOf(image.Digest)] = image.Raw

		entry := image.Descriptor
		entry.Annotations = map[string]string{v1.AnnotationRefName: image.name()}
		index.Manifests = append(index.Manifests, entry)
	}
	if files[v1.ImageIndexFile], err = json.Marshal(index); err != nil {
		return err
	}

	archive, err := tarOf(files)
	if err != nil {
		return err
	}
	_, err = n.Admin().ImportImages(ctx, imageapi.Import{}, archive)
	return err
}

func tarOf(files map[string][]byte) (io.Reader, error) {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	for name, data := range files {
		if err := w.WriteHeader(&tar.Header{Name: name, Size: int64(len(data)), Mode: 0o644}); err != nil {
			return nil, err
		}
		if _, err := w.Write(data); err != nil {
			return nil, err
		}
	}
	return &archive, w.Close()
}

// measureExport exports all hosted images through each node, because only one of the nodes is the catalog leader.
func measureExport(ctx context.Context, nodes []*procfarm.Node, count int, r *result) error {
	seconds, err := cpuDuring(nodes, func() error {
		for _, n := range nodes {
			summary, err := n.Admin().ExportImages(ctx, imageapi.Export{Hosted: true}, io.Discard)
			if err != nil {
				return err
			}
			if summary.Images != count {
				return fmt.Errorf("the export has %d images instead of %d", summary.Images, count)
			}
		}
		return nil
	})

	r.add(fmt.Sprintf("CPU time to export %d hosted images from %s", count, describeServers(len(nodes))),
		"s", seconds/float64(len(nodes)))
	return err
}

// measureListings measures the commands that list all images or inspect the named image, and an open dashboard.
func measureListings(ctx context.Context, n *procfarm.Node, count int, name string, r *result) error {
	for _, c := range []struct {
		what            string
		command         imageapi.Command
		images          []string
		repeats, listed int
	}{
		{"the first `image ls`", imageapi.List, nil, 1, min(count, imageapi.MaxListed)},
		{"a later `image ls`", imageapi.List, nil, listRepeats, min(count, imageapi.MaxListed)},
		{"`image inspect`", imageapi.Inspect, []string{name}, listRepeats, 1},
	} {
		seconds, err := cpuDuring([]*procfarm.Node{n}, func() error {
			for range c.repeats {
				out, err := n.Admin().RunImageCommand(ctx, c.command, imageapi.Request{Images: c.images})
				if err != nil {
					return err
				}
				if len(out.Images) != c.listed {
					return fmt.Errorf("%s lists %d images instead of %d", c.what, len(out.Images), c.listed)
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
		r.add(fmt.Sprintf("CPU time of %s with %d images", c.what, count), "s", seconds/float64(c.repeats))
	}

	share, err := dashboardLoad(ctx, n)
	r.add(fmt.Sprintf("CPU usage with an open dashboard and %d images", count), "% of a core", 100*share)
	return err
}

// dashboardLoad subscribes to the events of the dashboard's Images page, and returns the share of a core that n uses.
func dashboardLoad(ctx context.Context, n *procfarm.Node) (float64, error) {
	url, token := n.AdminAccess()
	cfg, err := websocket.NewConfig(strings.Replace(url, "http", "ws", 1)+"/v1/events?images=true", url)
	if err != nil {
		return 0, err
	}
	cfg.Header.Set("Authorization", "Bearer "+token)

	conn, err := cfg.DialContext(ctx)
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()

	if err := awaitImageLists(conn, 1); err != nil {
		return 0, err
	}
	began := time.Now()
	seconds, err := cpuDuring([]*procfarm.Node{n}, func() error { return awaitImageLists(conn, dashboardUpdates) })
	return seconds / time.Since(began).Seconds(), err
}

func awaitImageLists(conn *websocket.Conn, count int) error {
	for count > 0 {
		var event struct {
			Name string
			Data struct{ Images []json.RawMessage }
		}
		if err := websocket.JSON.Receive(conn, &event); err != nil {
			return err
		}
		if event.Name != "images" {
			continue
		}
		if len(event.Data.Images) == 0 {
			return errors.New("the dashboard lists no images")
		}
		count--
	}
	return nil
}
