//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	tagNodes = 3
	tagCount = 300
	// tagRounds is how often each tag is requested in a run: twice at each node. So a third of the requests go to the tag's owner,
	// however the ring of a farm divides the tags.
	tagRounds = 2 * tagNodes
	// tagTTL is how long the farm uses a digest, and tagPause the time between two requests for one tag.
	tagTTL, tagPause = time.Second, 1200 * time.Millisecond
)

// measureTag measures the latency of HEAD requests for tags whose tag_ttl has expired, so the farm asks the upstream each time.
// With -before it alternates the requests between this farm and a farm that runs the earlier p2pd.
func measureTag(ctx context.Context, b *bench, s *sheet) (err error) {
	p50, p99 := s.line("median", "ms", nil, ""), s.line("p99", "ms", nil, "")
	var ratio50, ratio99 func(float64)
	if b.before != "" {
		ratio50, ratio99 = s.line("median ÷ that of the earlier program", "×", atMost(1.1), ""), s.line("p99 ÷ that of the earlier program", "×", atMost(1.1), "")
	}
	image, err := b.image(150, 1*mib)
	if err != nil {
		return err
	}
	h, err := b.hub(0, slices.Repeat([]*images.Image{image}, tagCount)...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, h.Close()) }()
	upstream := fmt.Sprintf("upstreams: {docker.io: {url: %q, tag_ttl: %v}}\n", h.URL(), tagTTL)
	var farms [][]*client // for each farm, a client of each node
	for _, program := range []string{b.p2pd, b.before} {
		if program == "" {
			continue
		}
		dir, err := b.folder("farm")
		if err != nil {
			return err
		}
		f, err := b.start(ctx, procfarm.Config{Nodes: tagNodes, Program: program, Dir: dir, Settings: cacheConfig + upstream})
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, f.close()) }()
		var clients []*client
		for _, n := range f.Nodes {
			c := newClient(n.Registry)
			defer c.close()
			clients = append(clients, c)
		}
		farms = append(farms, clients)
	}
	if _, err := headTags(ctx, farms, tagNodes); err != nil { // opens the connections and gets the tokens
		return err
	}
	for range b.pairs() {
		before := h.Stats().ManifestHeads
		times, err := headTags(ctx, farms, tagRounds)
		if err != nil {
			return err
		}
		if got, want := h.Stats().ManifestHeads-before, int64(len(farms)*tagRounds*tagCount); got != want {
			return fmt.Errorf("the upstream got %d HEAD requests for %d requests of the client", got, want)
		}
		now50, now99 := millis(percentile(times[0], 0.5)), millis(percentile(times[0], 0.99))
		p50(now50)
		p99(now99)
		if b.before != "" {
			ratio50(now50 / millis(percentile(times[1], 0.5)))
			ratio99(now99 / millis(percentile(times[1], 0.99)))
		}
	}
	return nil
}

// headTags sends one HEAD request per tag and farm in each round, and returns the sorted latencies of each farm. The nodes
// take turns, and so does the farm that is asked first. It waits for tagPause before each round, so that the cached tags expire.
// It stops at the first error.
func headTags(ctx context.Context, farms [][]*client, rounds int) ([][]time.Duration, error) {
	times := make([][]time.Duration, len(farms))
	for round := range rounds {
		select {
		case <-time.After(tagPause):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		for t := range tagCount {
			for turn := range farms {
				i := (turn + round) % len(farms)
				start := time.Now()
				r, err := farms[i][(t+round)%tagNodes].ask(ctx, http.MethodHead, fmt.Sprintf("%s/manifests/%d", repo, t+1), manifestTypes())
				if err != nil {
					return nil, err
				}
				times[i] = append(times[i], time.Since(start))
				_ = r.Body.Close()
			}
		}
	}
	for _, one := range times {
		slices.Sort(one)
	}
	return times, nil
}
