package testfarm

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"hash"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/test/images"
)

// URL returns the URL at which clients on the node's host reach its registry.
func (n *Node) URL() string { return "http://" + n.Config.Registry.Listen[0] }

// Client returns an HTTP client on the node's host.
func (n *Node) Client() *http.Client { return n.farm.Client(n.Host) }

// Get is like Request with GET but returns the entire body.
func (n *Node) Get(path string, header ...string) (*http.Response, []byte, error) {
	r, err := n.roundTrip(n.farm.t.Context(), http.MethodGet, path, nil, header)
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = r.Body.Close() }()
	body, err := io.ReadAll(r.Body)
	return r, body, err
}

func (n *Node) roundTrip(
	ctx context.Context, method, path string, body io.Reader, header []string,
) (*http.Response, error) {
	if !strings.HasPrefix(path, "/v2/") {
		path = "/v2/" + path
	}
	q, err := http.NewRequestWithContext(ctx, method, n.URL()+path, body)
	if err != nil {
		return nil, err
	}
	for i := 0; i+1 < len(header); i += 2 {
		q.Header.Add(header[i], header[i+1])
	}
	q.Host = cmp.Or(q.Header.Get("Host"), q.Host)

	return n.Host.Transport().RoundTrip(q)
}

// Push pushes an image through the node, as an engine does.
func (n *Node) Push(ctx context.Context, image *images.Image, repo, tag string, auth images.Auth) error {
	return images.PushWith(ctx, n.Client(), image, n.URL(), repo, tag, auth)
}

// A Reply is a fully read registry response.
type Reply struct {
	Status int
	Header http.Header
	Size   int64         // body bytes received
	Sum    string        // SHA-256 of the received body in hex
	Body   []byte        // the first 64 KiB of the body
	Err    error         // error sending the request or reading the body
	First  time.Duration // time to receive the headers
	Took   time.Duration // time to receive the entire response
}

const maxBody = 64 << 10

// Request sends a request with no body to the node's registry. path is relative to /v2/, and header holds alternating
// names and values.
func (n *Node) Request(ctx context.Context, method, path string, header ...string) Reply {
	return n.Send(ctx, method, path, nil, header...)
}

// Send is like Request but includes a body. As in net/http, a body of unknown length uses chunked encoding. The path
// may begin with /v2/, as in a Location header.
func (n *Node) Send(ctx context.Context, method, path string, body io.Reader, header ...string) Reply {
	return n.send(ctx, method, path, body, header, sha256.New())
}

func (n *Node) send(ctx context.Context, method, path string, body io.Reader, header []string, sum hash.Hash) Reply {
	start := time.Now()
	r, err := n.roundTrip(ctx, method, path, body, header)
	if err != nil {
		return Reply{Err: err, Took: time.Since(start)}
	}
	defer func() { _ = r.Body.Close() }()

	reply := Reply{Status: r.StatusCode, Header: r.Header, First: time.Since(start)}
	kept := &prefix{}
	reply.Size, reply.Err = io.Copy(io.MultiWriter(sum, kept), r.Body)
	reply.Sum = hex.EncodeToString(sum.Sum(nil))
	reply.Body = kept.data
	reply.Took = time.Since(start)
	return reply
}

// A prefix is an io.Writer that keeps the first maxBody bytes and discards the rest.
type prefix struct{ data []byte }

func (p *prefix) Write(b []byte) (int, error) {
	p.data = append(p.data, b[:min(len(b), maxBody-len(p.data))]...)
	return len(b), nil
}

// Pull downloads a blob through the node. It returns an error unless the status is 200 and the checksum matches.
func (n *Node) Pull(ctx context.Context, repo string, d fmt.Stringer) error {
	sum, want := n.farm.checksumOf(d)
	r := n.send(ctx, http.MethodGet, repo+"/blobs/"+d.String(), nil, nil, sum)
	switch {
	case r.Err != nil:
		return fmt.Errorf("GET %s on %s (status %d) failed after %d bytes: %w", d, n.Name(), r.Status, r.Size, r.Err)
	case r.Status != http.StatusOK:
		return fmt.Errorf("GET %s on %s: status %d: %s", d, n.Name(), r.Status, r.Body)
	case r.Sum != want:
		return fmt.Errorf("GET %s on %s: response completed with corrupt data (%d bytes)", d, n.Name(), r.Size)
	}
	return nil
}

// recordChecksum saves a blob's xxHash so that Node.Pull can verify downloads without computing SHA-256, which is slow
// on some CPUs. The nodes themselves still verify the digest.
func (f *Farm) recordChecksum(d fmt.Stringer, data []byte) {
	f.checksums.Store(d.String(), fmt.Sprintf("%016x", xxhash.Sum64(data)))
}

// checksumOf returns a hash for verifying a blob, and the expected sum in hex. It uses xxHash if recordChecksum was
// called, and SHA-256 otherwise.
func (f *Farm) checksumOf(d fmt.Stringer) (sum hash.Hash, want string) {
	if known, ok := f.checksums.Load(d.String()); ok {
		return xxhash.New(), known.(string)
	}
	return sha256.New(), strings.TrimPrefix(d.String(), "sha256:")
}
