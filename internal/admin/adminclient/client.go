// Package adminclient implements the admin API client used by p2pctl and p2pengine.
//
// Start with [Client], which is safe for concurrent use. [New] returns a client for a node's unix socket or, for
// read-only requests, its HTTP port. [NewForDeployer] returns a client that authenticates to a server over TLS.
package adminclient

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
)

const (
	// maxResponseBytes limits the size of a response. The limit is several times larger than the status response for a
	// farm of 10,000 nodes.
	maxResponseBytes = 256 << 20
	// responseSlack is added to request timeouts to allow for processing time on the node.
	responseSlack = 3 * time.Second
)

// Client calls the API of one node. Set its exported fields before the first call.
//
// Methods that take a timeout wait slightly longer, to give the node time to respond. A timeout of 0 means no limit.
// Methods return an *UnreachableError if the node does not respond, and an *adminapi.Error if it rejects the request.
//
// Any local user could listen on a free port and impersonate the node. A Client therefore sends only read-only requests
// over plain HTTP, and verifies the owner of a unix socket.
type Client struct {
	// TrustedUsers lists the user IDs that are allowed to listen on the unix socket. Root and the current user are
	// always trusted.
	TrustedUsers []int
	// UserAgent identifies the caller in the node's audit log.
	UserAgent string
	// Dial opens a connection to the node. By default, it uses net.Dialer and verifies the owner of a unix socket.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)

	address string // as passed to the constructor
	base    string // prefix of all URLs
	http    *http.Client
	creds   *Credentials // nil unless the connection uses TLS

	deployment string // value of imageapi.DeploymentHeader, if any
}

// UnreachableError is returned when no node responds at an address.
type UnreachableError struct {
	Address string
	Err     error
}

func (e *UnreachableError) Error() string {
	return fmt.Sprintf("no node responds at %s: %v", e.Address, e.Err)
}

func (e *UnreachableError) Unwrap() error { return e.Err }

// New returns a client for the node at address, which is unix:///path or http://host:port. It
// does not connect yet. The client ignores proxy settings.
func New(address string) (*Client, error) {
	c, transport := newClient(address)
	if path, ok := strings.CutPrefix(address, "unix://"); ok {
		if !filepath.IsAbs(path) {
			return nil, fmt.Errorf("invalid address %q: expected unix:///path", address)
		}

		c.base = "http://localhost"
		transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return c.Dial(ctx, "unix", path)
		}
		return c, nil
	}

	u, err := url.Parse(address)
	if err != nil || u.Scheme != "http" || !isOnlyHost(u) {
		return nil, fmt.Errorf("invalid address %q: expected unix:///path, http://host:port, "+
			"or https://host:port (which requires credentials)",
			address)
	}

	c.base = "http://" + u.Host
	return c, nil
}

// newClient returns a Client and its transport. The caller sets the base URL.
func newClient(address string) (*Client, *http.Transport) {
	transport := &http.Transport{
		DisableCompression:    true,
		MaxIdleConns:          1,
		IdleConnTimeout:       10 * time.Second,
		ExpectContinueTimeout: time.Second,
	}

	noRedirect := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	c := &Client{address: address, http: &http.Client{Transport: transport, CheckRedirect: noRedirect}}
	c.Dial = c.dialChecked
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		return c.Dial(ctx, network, address)
	}
	return c, transport
}

// isOnlyHost reports whether u has a host but no credentials, path, query or fragment.
func isOnlyHost(u *url.URL) bool {
	return u.Hostname() != "" &&
		u.User == nil && strings.Trim(u.Path, "/") == "" && u.RawQuery == "" && u.Fragment == ""
}

// dialChecked connects to address. For a unix socket, it uses the connection's peer credentials to verify that the
// listening process belongs to a trusted user. Checking the socket file's owner instead would be racy.
func (c *Client) dialChecked(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil || network != "unix" {
		return conn, err
	}

	uid, err := adminapi.PeerUser(conn)
	trusted := uid == 0 || uid == os.Geteuid() || slices.Contains(c.TrustedUsers, uid)
	if err == nil && !trusted {
		err = fmt.Errorf("the socket belongs to user %d, who could be impersonating a node; "+
			"if that is your node, run the command as that user", uid)
	}
	if err != nil {
		_ = conn.Close()
		return nil, &net.OpError{Op: "dial", Net: "unix", Err: err}
	}
	return conn, nil
}

// ErrNeedsSocket is returned for operations that are not allowed over plain HTTP.
var ErrNeedsSocket = errors.New(
	"this command needs the node's unix socket, because any user could impersonate a node over HTTP")

// RequireSocket returns ErrNeedsSocket if c uses plain HTTP rather than a unix socket or TLS. Call it before trusting a
// response, because any local user could impersonate the node over plain HTTP.
func (c *Client) RequireSocket() error {
	if strings.HasPrefix(c.address, "unix:") || c.creds != nil {
		return nil
	}
	return ErrNeedsSocket
}

// Address returns the address that the Client was created with.
func (c *Client) Address() string { return c.address }

type documentPointer[T any] interface {
	*T
	adminapi.Response
}

// get sends a GET request and decodes the response as a T. Timeouts and errors are as described for Client.
func get[T any, P documentPointer[T]](
	ctx context.Context, c *Client, path string, timeout time.Duration,
) (response T, err error) {
	limited := ctx
	if timeout > 0 {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(ctx, timeout+responseSlack)
		defer cancel()
	}

	status, body, err := c.fetch(limited, http.MethodGet, path, nil, 0)
	if err != nil && ctx.Err() != nil {
		return response, ctx.Err()
	}
	if err != nil {
		return response, c.unreachable(err, timeout+responseSlack)
	}

	err = c.decode(status, body, P(&response))
	return response, err
}

// post sends a POST request with no timeout and decodes the response as a T. The request body may be nil, and its size
// is -1 if unknown.
//
// post returns the errors described for Client, and any error from reading the request body. If the connection breaks,
// the node may still have applied the change.
func post[T any, P documentPointer[T]](
	ctx context.Context, c *Client, path string, data io.Reader, size int64,
) (response T, err error) {
	if err := c.RequireSocket(); err != nil {
		return response, err
	}

	source := &errorReader{Reader: data}
	var sent io.Reader
	if data != nil {
		sent = source
	}

	status, body, err := c.fetch(ctx, http.MethodPost, path, sent, size)
	if err == nil {
		err = c.decode(status, body, P(&response))
		return response, err
	}

	if cause := source.err.Load(); cause != nil {
		return response, fmt.Errorf("cannot read the data to send to the node: %w", *cause)
	}
	if ctx.Err() != nil {
		return response, ctx.Err()
	}

	unreachable := c.unreachable(err, 0)
	if op, ok := errors.AsType[*net.OpError](err); !ok || op.Op != "dial" {
		unreachable.Err = fmt.Errorf("%w; the change may already have been applied", unreachable.Err)
	}
	return response, unreachable
}

// postJSON is like post, with the JSON encoding of request as the body.
func postJSON[T any, P documentPointer[T]](ctx context.Context, c *Client, path string, request any) (T, error) {
	body, err := json.Marshal(request)
	if err != nil {
		return *new(T), err
	}
	return post[T, P](ctx, c, path, bytes.NewReader(body), int64(len(body)))
}

// errorReader wraps a request body and records read errors, which http.Client does not return to the caller.
type errorReader struct {
	io.Reader
	err atomic.Pointer[error]
}

func (r *errorReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		r.err.Store(&err)
	}
	return n, err
}

// fetch is like send, but reads the whole response body. It returns an error if the body exceeds maxResponseBytes.
func (c *Client) fetch(
	ctx context.Context, method, path string, data io.Reader, size int64,
) (status int, body []byte, err error) {
	res, err := c.send(ctx, method, path, data, size)
	if err != nil {
		return 0, nil, err
	}
	defer func() { _ = res.Body.Close() }()

	body, err = io.ReadAll(io.LimitReader(res.Body, maxResponseBytes+1))
	if err == nil && len(body) > maxResponseBytes {
		err = fmt.Errorf("response exceeds %d bytes", maxResponseBytes)
	}
	return res.StatusCode, body, err
}

// send sends a request and returns the response, regardless of its status. The caller must close the response body.
func (c *Client) send(ctx context.Context, method, path string, data io.Reader, size int64) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, c.base+path, http.NoBody)
	if err != nil {
		return nil, err
	}

	req.Header.Set("User-Agent", c.UserAgent)
	if c.deployment != "" {
		req.Header.Set(imageapi.DeploymentHeader, c.deployment)
	}
	if c.creds != nil {
		req.SetBasicAuth(c.creds.User, c.creds.Password)
	}
	if data != nil {
		req.Body = io.NopCloser(data)
		req.ContentLength = size
		req.Header.Set("Expect", "100-continue") // the node can reject the request before the data is sent
	}

	return c.http.Do(req)
}

// decode parses a JSON response body and checks its schema version. If the status is not 200, it returns the error that
// the node sent.
func (c *Client) decode(status int, body []byte, response adminapi.Response) error {
	if status != http.StatusOK {
		return c.responseError(status, body)
	}

	if err := json.Unmarshal(body, response); err != nil || response.Header().SchemaVersion == 0 {
		return fmt.Errorf("the server at %s is not a Pullonce node", c.address)
	}
	if got := response.Header().SchemaVersion; got != adminapi.SchemaVersion {
		return fmt.Errorf("the node at %s uses version %d of this API, but this program uses version %d",
			c.address, got, adminapi.SchemaVersion)
	}
	return nil
}

// responseError decodes the *adminapi.Error in a response body and returns it, possibly wrapped. If the body is not an
// API error, it returns an error stating that the server is not a Pullonce node.
func (c *Client) responseError(status int, body []byte) error {
	var e adminapi.ErrorResponse
	if err := json.Unmarshal(body, &e); err != nil || e.Error == nil || e.Error.Code == "" {
		return fmt.Errorf("the server at %s is not a Pullonce node (HTTP status %d)", c.address, status)
	}
	e.Error.Status = status
	if status < http.StatusInternalServerError { // the request is at fault, not the node
		return e.Error
	}
	return fmt.Errorf("node at %s: %w", c.address, e.Error)
}

// unreachable converts a request error into an UnreachableError with a short message. If the request timed out, the
// message includes the waited duration.
func (c *Client) unreachable(err error, waited time.Duration) *UnreachableError {
	if u, ok := errors.AsType[*url.Error](err); ok {
		err = u.Err
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("no response within %v: %w", waited, context.DeadlineExceeded)
	} else if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "dial" {
		err = op.Err // UnreachableError already includes the address
	}
	return &UnreachableError{Address: c.address, Err: err}
}

// The directories of an installed node. Only root can create them.
const (
	RunDir   = "/run/p2pd"
	StateDir = "/var/lib/p2pd"
)

// InstalledUsers returns the IDs of the users who own RunDir and StateDir, for Client.TrustedUsers.
func InstalledUsers() (uids []int) {
	for _, dir := range []string{RunDir, StateDir} {
		var info syscall.Stat_t
		if syscall.Stat(dir, &info) == nil {
			uids = append(uids, int(info.Uid))
		}
	}
	return uids
}
