package images

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"

	"github.com/opencontainers/go-digest"
	"golang.org/x/sync/errgroup"
	"oras.land/oras-go/v2/registry/remote/auth"
)

// A Store stores blobs and manifests in this process. It is implemented by hub.Hub.
type Store interface {
	PutBlobFile(repo string, d digest.Digest, path string, size int64) error
	PutManifest(repo, reference, mediaType string, raw []byte) (digest.Digest, error)
}

// AddTo adds the image to the store k. The blob files are not copied, so they must remain in place. If tag is empty,
// the image is untagged.
func (i *Image) AddTo(k Store, repo, tag string) error {
	for _, b := range i.Blobs() {
		if err := k.PutBlobFile(repo, b.Digest, b.Path, b.Size); err != nil {
			return err
		}
	}

	for _, m := range i.Manifests() {
		reference := m.Digest.String()
		if m == i && tag != "" {
			reference = tag
		}
		if _, err := k.PutManifest(repo, reference, m.MediaType, m.Raw); err != nil {
			return err
		}
	}
	return nil
}

// Auth holds the credentials for a push. The zero value pushes anonymously.
type Auth struct{ User, Password string }

// Push uploads the image to the registry at registryURL, such as "http://127.0.0.1:5000". It skips blobs that already
// exist and supports Bearer and Basic authentication. If tag is empty, the image is untagged.
func Push(ctx context.Context, i *Image, registryURL, repo, tag string, creds Auth) error {
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, WriteBufferSize: bufferSize}
	defer transport.CloseIdleConnections()
	return PushWith(ctx, &http.Client{Transport: transport}, i, registryURL, repo, tag, creds)
}

// PushWith is like Push but sends its requests with client.
func PushWith(ctx context.Context, client *http.Client, i *Image, registryURL, repo, tag string, creds Auth) error {
	p, err := newPusher(client, registryURL, repo, creds)
	if err != nil {
		return fmt.Errorf("push to %s: %w", registryURL, err)
	}
	ctx = auth.AppendScopesForHost(ctx, p.base.Host, auth.ScopeRepository(repo, auth.ActionPull, auth.ActionPush))

	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(4)
	for _, b := range i.Blobs() {
		group.Go(func() error { return p.blob(groupCtx, b) })
	}
	if err := group.Wait(); err != nil {
		return err
	}

	for _, m := range i.Manifests() {
		reference := m.Digest.String()
		if m == i && tag != "" {
			reference = tag
		}
		if err := p.manifest(ctx, m, reference); err != nil {
			return err
		}
	}
	return nil
}

type pusher struct {
	base   *url.URL
	repo   string
	client *auth.Client
}

func newPusher(plain *http.Client, registryURL, repo string, creds Auth) (*pusher, error) {
	base, err := url.Parse(registryURL)
	if err != nil {
		return nil, err
	}

	client := &auth.Client{Client: plain, Cache: auth.NewCache()}
	if creds.User != "" {
		client.Credential = auth.StaticCredential(base.Host,
			auth.Credential{Username: creds.User, Password: creds.Password})
	}
	return &pusher{base: base, repo: repo, client: client}, nil
}

func (p *pusher) url(parts ...string) string {
	return p.base.JoinPath(append([]string{"v2", p.repo}, parts...)...).String()
}

// blob uploads one blob with POST and PUT.
func (p *pusher) blob(ctx context.Context, b Blob) error {
	head, err := p.do(ctx, http.MethodHead, p.url("blobs", b.Digest.String()), "", nil, 0)
	if err == nil && head.StatusCode == http.StatusOK {
		return nil
	}

	session, err := p.want(ctx, http.StatusAccepted, http.MethodPost, p.url("blobs", "uploads")+"/", "", nil, 0)
	if err != nil {
		return fmt.Errorf("push blob %s: %w", b.Digest, err)
	}

	location, err := p.base.Parse(session.Header.Get("Location"))
	if err != nil {
		return fmt.Errorf("push blob %s: %w", b.Digest, err)
	}
	query := location.Query()
	query.Set("digest", b.Digest.String())
	location.RawQuery = query.Encode()

	open := func() (io.ReadCloser, error) { return os.Open(b.Path) }
	_, err = p.want(ctx, http.StatusCreated, http.MethodPut, location.String(), "application/octet-stream", open,
		b.Size)
	if err != nil {
		return fmt.Errorf("push blob %s: %w", b.Digest, err)
	}
	return nil
}

func (p *pusher) manifest(ctx context.Context, m *Image, reference string) error {
	open := func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(m.Raw)), nil }
	_, err := p.want(ctx, http.StatusCreated, http.MethodPut, p.url("manifests", reference), m.MediaType, open,
		int64(len(m.Raw)))
	if err != nil {
		return fmt.Errorf("push manifest %s: %w", reference, err)
	}
	return nil
}

// want sends a request and returns an error unless the response has the given status.
func (p *pusher) want(
	ctx context.Context, status int, method, target, mediaType string, open func() (io.ReadCloser, error), size int64,
) (*http.Response, error) {
	resp, err := p.do(ctx, method, target, mediaType, open, size)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != status {
		text, _ := io.ReadAll(resp.Body)
		return nil, fmt.Errorf("%s %s: %s: %s", method, target, resp.Status, strings.TrimSpace(string(text)))
	}
	return resp, nil
}

// do sends a request and returns the response with up to 64 KiB of its body buffered.
func (p *pusher) do(
	ctx context.Context, method, target, mediaType string, open func() (io.ReadCloser, error), size int64,
) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, target, nil)
	if err != nil {
		return nil, err
	}
	if open != nil {
		if req.Body, err = open(); err != nil {
			return nil, err
		}
		req.GetBody = open
		req.ContentLength = size
		req.Header.Set("Content-Type", mediaType)
	}

	resp, err := p.client.Do(req)
	if err != nil {
		return nil, err
	}

	text, err := io.ReadAll(io.LimitReader(resp.Body, 64<<10))
	_ = resp.Body.Close()
	resp.Body = io.NopCloser(bytes.NewReader(text))
	return resp, err
}
