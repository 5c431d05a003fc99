//go:build linux

package main

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/certs"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// safeCommand runs this program as a node that has only the transfer over TLS, and an HTTPS file server for comparisons. It
// reads its configuration and then orders from its standard input, as JSON, and writes a JSON reply to each.
const safeCommand = "serve-safe"

// The ids of the two nodes: the holder has the blob, and the taker fetches it.
const holderID, takerID = "holder", "taker"

// A safeConfig configures a safeNode. It is the first JSON message on the process's standard input.
type safeConfig struct {
	Node, Dir string
	Key       []byte // of the authority
	Blob      string // its path, at the holder
	Digest    string
	Size      int64
	Holder    safeAddress // at the taker
}

// A safeAddress has the peer address and the HTTPS URL of a node.
type safeAddress struct{ Peer, URL string }

// A safeOrder is a command to a safeNode. Do is one of:
//   - "engine": fetch and store the blob with the transfer engine.
//   - "pieces": request the blob's pieces from the holder and discard them.
//   - "https": download the blob over HTTPS and discard it.
//   - "https, kept": download the blob over HTTPS, verify it and write it to a file.
//   - "hash", "write": hash, or write to a file, as many zero bytes as the blob has.
type safeOrder struct{ Do string }

// A safeReply is the result of an order.
type safeReply struct {
	Error string
	Took  time.Duration
	Place safeAddress
}

// A safeNode is a minimal node for the figure transfer-tls. It runs a blob store, a tracker, the transfer engine over TLS and an HTTPS
// file server.
type safeNode struct {
	cfg       safeConfig
	digest    oci.Digest
	authority *certs.Authority
	network   *peers.Network
	tracker   *tracker.Tracker
	engine    *transfer.Engine
	store     *blobstore.Store
	peer, web net.Listener
}

func serveSafe(ctx context.Context, stdin io.Reader, stdout io.Writer) (err error) {
	debug.SetGCPercent(gcPercent)
	in, out := json.NewDecoder(stdin), json.NewEncoder(stdout)
	n := &safeNode{}
	if err := in.Decode(&n.cfg); err != nil {
		return fmt.Errorf("read the configuration: %w", err)
	}
	if n.digest, err = oci.ParseDigest(n.cfg.Digest); err != nil {
		return err
	}
	if n.authority, err = certs.FromKey(n.cfg.Key); err != nil {
		return err
	}
	if err := n.open(ctx); err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- n.run(ctx) }()
	<-n.engine.Started()
	if err = out.Encode(safeReply{Place: n.place()}); err == nil {
		err = n.serveOrders(ctx, in, out)
	}
	stop()
	return errors.Join(err, <-ended, n.store.Close())
}

func (n *safeNode) place() safeAddress {
	return safeAddress{n.peer.Addr().String(), "https://" + n.web.Addr().String() + "/"}
}

func (n *safeNode) open(ctx context.Context) (err error) {
	config := net.ListenConfig{Control: peers.SocketOptions}
	if n.peer, err = config.Listen(ctx, "tcp", "127.0.0.1:0"); err != nil {
		return err
	}
	if n.web, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
		return err
	}
	disk := blobstore.Default(filepath.Join(n.cfg.Dir, n.cfg.Node))
	disk.Issuer = n.cfg.Node
	log := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))
	if n.store, err = blobstore.Open(disk, log); err != nil {
		return err
	}
	certificate, err := n.authority.Identity(n.cfg.Node, peers.ProtocolCalls, peers.ProtocolStream)
	if err != nil {
		return err
	}
	self := member.Member{ID: n.cfg.Node, BootID: "1", PeerAddr: n.peer.Addr().String()}
	connections, search, engine := peers.Default(), tracker.Default(), transfer.Default()
	connections.Self, search.Self, engine.Self = self, self, self
	if n.network, err = peers.New(connections, peers.Options{Secure: certificate}, log); err != nil {
		return err
	}
	if n.tracker, err = tracker.New(search, tracker.Parts{Peers: n.network, Store: n.store, Members: safeRing{n}, Rings: safeRing{n}}, log); err != nil {
		return err
	}
	n.engine, err = transfer.New(engine, transfer.Parts{
		Store: n.store, Peers: n.network, Tracker: n.tracker, Members: safeRing{n}, Upstream: safeUpstream{n},
	}, log)
	return err
}

// run serves until ctx is done.
func (n *safeNode) run(ctx context.Context) error {
	server := grpc.NewServer(n.network.ServerOptions()...)
	n.network.Register(server)
	n.tracker.Register(server, safeUpstream{n}, n.engine)
	n.engine.RegisterService(server)
	defer n.network.Close()
	cert, err := n.authority.Certificate(n.cfg.Node)
	if err != nil {
		return err
	}
	web := &http.Server{
		Handler: http.HandlerFunc(n.serveContent), ReadHeaderTimeout: time.Minute,
		TLSConfig: &tls.Config{Certificates: []tls.Certificate{cert}, MinVersion: tls.VersionTLS13, NextProtos: []string{"http/1.1"}},
	}
	var g errgroup.Group
	g.Go(func() error { _ = n.engine.Run(ctx); return nil })
	g.Go(func() error { _ = n.tracker.Run(ctx); return nil })
	g.Go(func() error { _ = n.store.Run(ctx); return nil })
	g.Go(func() error { return server.Serve(peers.Listener(n.peer)) })
	g.Go(func() error {
		if err := web.ServeTLS(n.web, "", ""); !errors.Is(err, http.ErrServerClosed) {
			return err
		}
		return nil
	})
	<-ctx.Done()
	server.Stop()
	return errors.Join(web.Close(), g.Wait())
}

func (n *safeNode) serveContent(w http.ResponseWriter, r *http.Request) {
	file, err := os.Open(n.cfg.Blob)
	if err != nil {
		http.Error(w, err.Error(), http.StatusNotFound)
		return
	}
	defer func() { _ = file.Close() }()
	w.Header().Set("Content-Type", "application/octet-stream")
	http.ServeContent(w, r, "", time.Time{}, file)
}

// serveOrders reads safeOrders from in, executes them, and writes a safeReply with the duration of each to out. An order that fails
// is reported in its reply. serveOrders returns nil when in ends, and fails when in or out cannot be read or written.
func (n *safeNode) serveOrders(ctx context.Context, in *json.Decoder, out *json.Encoder) error {
	do := map[string]func(context.Context) error{
		"engine": n.fetch, "pieces": n.pieces, "hash": n.hash, "write": n.write,
		"https":       func(ctx context.Context) error { return n.get(ctx, io.Discard) },
		"https, kept": n.getKept,
	}
	for {
		var order safeOrder
		if err := in.Decode(&order); err != nil {
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		}
		var reply safeReply
		start := time.Now()
		err := fmt.Errorf("order %q is not known", order.Do)
		if f := do[order.Do]; f != nil {
			err = f(ctx)
		}
		if err != nil {
			reply.Error = err.Error()
		}
		reply.Took = time.Since(start)
		if err := out.Encode(reply); err != nil {
			return err
		}
	}
}

// fetch fetches the blob with the transfer engine, and waits until it is stored.
func (n *safeNode) fetch(ctx context.Context) error {
	h, err := n.engine.Get(transfer.Want{Repository: safeRepository, Digest: n.digest, Size: n.cfg.Size})
	if err != nil {
		return err
	}
	err = h.Done(ctx)
	for err == nil {
		if _, err := n.store.Stat(n.digest); err == nil {
			break
		}
		select {
		case <-time.After(time.Millisecond):
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	return errors.Join(err, h.Close())
}

// hash computes the SHA-256 of Size zero bytes in memory. Its processor time is the least that checking the blob can take.
func (n *safeNode) hash(context.Context) error {
	b, sum := make([]byte, mib), sha256.New()
	for left := n.cfg.Size; left > 0; left -= mib {
		_, _ = sum.Write(b)
	}
	sum.Sum(nil)
	return nil
}

// write writes Size zero bytes to a file, syncs it and deletes it, for comparison with storing the blob. It fails when the disk does.
func (n *safeNode) write(context.Context) (err error) {
	file, err := os.Create(filepath.Join(n.cfg.Dir, "written"))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close(), os.Remove(file.Name())) }()
	b := make([]byte, mib)
	for left := n.cfg.Size; left > 0; left -= mib {
		if _, err := file.Write(b); err != nil {
			return err
		}
	}
	return file.Sync()
}

// get downloads the blob over HTTPS. It fails when the size is wrong.
func (n *safeNode) get(ctx context.Context, to io.Writer) error {
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: n.authority.Roots(), MinVersion: tls.VersionTLS13}, DisableCompression: true}
	defer transport.CloseIdleConnections()
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, n.cfg.Holder.URL, nil)
	if err != nil {
		return err
	}
	r, err := transport.RoundTrip(q)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()
	got, err := io.CopyBuffer(struct{ io.Writer }{to}, r.Body, make([]byte, 256<<10))
	if err == nil && got != n.cfg.Size {
		err = fmt.Errorf("GET %s: %d bytes; want %d", n.cfg.Holder.URL, got, n.cfg.Size)
	}
	return err
}

// getKept downloads the blob over HTTPS, checks it, writes it to a file and syncs the file, as a node does.
func (n *safeNode) getKept(ctx context.Context) (err error) {
	file, err := os.Create(filepath.Join(n.cfg.Dir, "kept"))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close(), os.Remove(file.Name())) }()
	sum := sha256.New()
	if err := n.get(ctx, io.MultiWriter(sum, file)); err != nil {
		return err
	}
	if got := fmt.Sprintf("%x", sum.Sum(nil)); got != n.digest.Hex() {
		return fmt.Errorf("GET %s: digest %s; want %s", n.cfg.Holder.URL, got, n.digest.Hex())
	}
	return file.Sync()
}

var safeRepository = oci.Repository{Upstream: oci.DockerHub, Path: repo}

// safeUpstream is an upstream that has the blob for the holder, and nothing for the taker.
type safeUpstream struct{ n *safeNode }

func (u safeUpstream) Blob(_ context.Context, _ transfer.Reader, _ oci.Digest, off, n int64) (transfer.Body, error) {
	if u.n.cfg.Blob == "" {
		return transfer.Body{}, oci.ErrNotFound
	}
	file, err := os.Open(u.n.cfg.Blob)
	if err != nil {
		return transfer.Body{}, err
	}
	if n < 0 {
		n = u.n.cfg.Size - off
	}
	part := struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(file, off, n), file}
	return transfer.Body{ReadCloser: part, End: off + n, Size: u.n.cfg.Size}, nil
}

// Document returns the blob's digest and size on the holder, and oci.ErrNotFound on the other node. It ignores the question.
func (u safeUpstream) Document(context.Context, tracker.Question) (tracker.Answer, error) {
	if u.n.cfg.Blob == "" {
		return tracker.Answer{}, oci.ErrNotFound
	}
	return tracker.Answer{Digest: u.n.digest, Size: u.n.cfg.Size}, nil
}

// safeRing is a ring with only the holder, so that the holder owns the blob.
type safeRing struct{ n *safeNode }

func (safeRing) View() *ring.View {
	return ring.NewBuilder(64).Update([]member.Member{{ID: holderID, Egress: true}})
}

func (r safeRing) Lookup(id string) (member.Member, bool) {
	return member.Member{ID: holderID, PeerAddr: r.n.cfg.Holder.Peer}, id == holderID && r.n.cfg.Node != holderID
}

func (r safeRing) Others() []member.Member {
	if h, ok := r.Lookup(holderID); ok {
		return []member.Member{h}
	}
	return nil
}

func (safeRing) ObserveRingHash(string, uint64) {}
func (safeRing) OtherRings() []string           { return nil }
func (safeRing) Snapshot() []byte               { return nil }
func (safeRing) Merge([]byte)                   {}

// MeasureBlob returns the configured size of the benchmark's blob. It never fails.
func (u safeUpstream) MeasureBlob(context.Context, transfer.Reader, oci.Digest, int64) (int64, error) {
	return u.n.cfg.Size, nil
}
