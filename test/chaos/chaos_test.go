package chaos

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/badlink"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

var (
	seeds = flag.Uint64("seeds", 0, "how many seeds to run")
	first = flag.Uint64("first", 1, "the first seed")
)

const (
	hosts    = 5
	rounds   = 3
	repo     = "library/app"
	linkRate = 12_500_000 // 100 Mbit/s
	// pullLimit only ends a pull that hangs.
	pullLimit = 2 * time.Minute
)

// A world is a farm whose links and disks can be made bad.
type world struct {
	*testfarm.Farm
	t        *testing.T
	random   *rand.Rand
	links    [hosts]badlink.Link
	disks    [hosts]baddisk.Disk
	upstream badlink.Link
	byIP     sync.Map // the *badlink.Link of each host
}

// P1, P2, P3.
func TestPullsSurviveOneBadHost(t *testing.T) {
	if *seeds == 0 {
		t.Skip("run it with make chaos")
	}
	for seed := *first; seed < *first+*seeds; seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			w := &world{t: t, random: rand.New(rand.NewPCG(seed, 0))}
			w.Farm = testfarm.Start(t, testfarm.Options{Nodes: 3, Agents: hosts - 3, Change: w.configure})
			for round := range uint64(rounds) {
				w.round(seed*rounds + round)
			}
		})
	}
}

// configure gives node i its link and disk, and the timeouts that testfarm has raised.
func (w *world) configure(i int, c *node.Config) {
	usual := node.Default(c.DataDir)
	c.Peers, c.Tracker, c.Transfer = usual.Peers, usual.Tracker, usual.Transfer
	c.Registry.FirstByteTimeout, c.Store.HangTimeout = usual.Registry.FirstByteTimeout, usual.Store.HangTimeout
	c.Store.Syscalls = &w.disks[i]

	w.links[i].Limit(linkRate)
	w.byIP.Store(ipOf(c.PeerListen), &w.links[i])
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		remote, _ := w.byIP.LoadOrStore(ipOf(address), &w.upstream)
		return badlink.Wrap(conn, &w.links[i], remote.(*badlink.Link)), nil
	}
	c.Peers.Dial = dial
	u := c.Mirror.Upstreams[oci.DockerHub]
	u.Client.Dial = func(ctx context.Context, _, address string) (net.Conn, error) { return dial(ctx, address) }
	c.Mirror.Upstreams[oci.DockerHub] = u
}

func ipOf(address string) string {
	ip, _, _ := net.SplitHostPort(address)
	return ip
}

func (w *world) upTo(most time.Duration) time.Duration {
	return time.Duration(w.random.Int64N(int64(most)))
}

// A fault makes the host with index i bad.
type fault struct {
	name  string
	cause func(w *world, i int)
}

func faults() []fault {
	return []fault{
		{"slow link", func(w *world, i int) { w.links[i].Limit(linkRate / 10) }},
		{"slow disk", func(w *world, i int) { w.disks[i].Limit(linkRate / 10) }},
		{"stalled link", func(w *world, i int) { w.links[i].Stall(time.Second + w.upTo(15*time.Second)) }},
		{"stalled disk", func(w *world, i int) { w.disks[i].Freeze() }},
		{"full disk", func(w *world, i int) { w.disks[i].Fill() }},
		{"restart", func(w *world, i int) { w.Nodes[i].Restart() }},
	}
}

// round lets some hosts pull a new image while one host has one fault, and repairs that host afterwards.
func (w *world) round(seed uint64) {
	image, tag := w.addImage(seed), fmt.Sprint(seed)
	bad, f, after := w.random.IntN(hosts), faults()[w.random.IntN(len(faults()))], w.upTo(1500*time.Millisecond)
	story := fmt.Sprintf("%s of host %d after %v", f.name, bad, after.Round(time.Millisecond))
	if w.random.IntN(2) == 0 {
		stall := w.upTo(5 * time.Second)
		defer time.AfterFunc(w.upTo(time.Second), func() { w.upstream.Stall(stall) }).Stop()
		story += fmt.Sprintf(", upstream stalls for %v", stall.Round(time.Millisecond))
	}
	w.Hub.Reset()

	var healthy, ofBadHost sync.WaitGroup
	for i, n := range w.Nodes {
		if w.random.IntN(5) == 0 {
			continue
		}
		url, start, group := n.URL(), w.upTo(2*time.Second), &healthy
		if i == bad {
			group = &ofBadHost
		}
		group.Go(func() {
			time.Sleep(start)
			err := pull(w.t.Context(), url, tag, image)
			if errors.Is(err, errWrongBytes) || (err != nil && i != bad) {
				w.t.Errorf("%s: pull on host %d: %v", story, i, err)
			}
		})
	}
	time.Sleep(after)
	f.cause(w, bad)
	healthy.Wait()
	w.links[bad].Limit(linkRate)
	w.links[bad].Stall(0)
	w.disks[bad].Repair()
	ofBadHost.Wait()

	if copies := float64(w.Hub.Stats().BlobBytes) / float64(image.UniqueBytes()); copies > 2 {
		w.t.Errorf("%s: the upstream sent %.2f copies; want at most 2", story, copies)
	}
	w.Settle()
}

// addImage adds an image of one to five layers to the upstream, with the seed as its tag.
func (w *world) addImage(seed uint64) *images.Image {
	sizes := make([]int64, 1+w.random.IntN(5))
	for i := range sizes {
		sizes[i] = 2048 + w.random.Int64N([]int64{200 << 10, 3 << 20, 8 << 20}[w.random.IntN(3)])
	}
	image, err := images.Random(w.t.TempDir(), seed, sizes...)
	if err == nil {
		err = image.AddTo(w.Hub, repo, fmt.Sprint(seed))
	}
	if err != nil {
		w.t.Fatal(err)
	}
	return image
}

var errWrongBytes = errors.New("a complete response has the wrong bytes")

// pull gets the manifest and then three blobs at a time. Like podman, it repeats no request.
func pull(ctx context.Context, url, tag string, image *images.Image) error {
	ctx, cancel := context.WithTimeout(ctx, pullLimit)
	defer cancel()
	if err := get(ctx, url+"/v2/"+repo+"/manifests/"+tag, image.Digest.String()); err != nil {
		return err
	}
	var group errgroup.Group
	group.SetLimit(3)
	for _, b := range image.Blobs() {
		group.Go(func() error { return get(ctx, url+"/v2/"+repo+"/blobs/"+b.Digest.String(), b.Digest.String()) })
	}
	return group.Wait()
}

func get(ctx context.Context, url, digest string) error {
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	q.Header["Accept"], q.Close = oci.ManifestTypes(), true
	r, err := http.DefaultClient.Do(q)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()
	body, err := io.ReadAll(r.Body)
	switch {
	case err != nil:
		return fmt.Errorf("GET %s: after %d bytes: %w", url, len(body), err)
	case r.StatusCode != http.StatusOK:
		return fmt.Errorf("GET %s: status %d: %s", url, r.StatusCode, body)
	case oci.FromBytes(oci.SHA256, body).String() != digest:
		return fmt.Errorf("GET %s: %w", url, errWrongBytes)
	}
	return nil
}
