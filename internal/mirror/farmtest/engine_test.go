package farmtest

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// An engine simulates containerd or Podman pulling the tag "1".
type engine struct {
	// If isPodman is set, the engine pulls all blobs from the host that served the manifest, and sends no credentials
	// to a mirror. Otherwise, it sends each request to the mirror first and falls back to the registry on any failure.
	isPodman  bool
	loggedIn  bool // authenticate as alice
	eagerAuth bool // send credentials without waiting for a challenge, like Docker behind the registry proxy

	client   *http.Client
	registry registry
	mirror   string // the node's URL, or "" for a pull without Pullonce
}

// A registry holds an upstream's name and URL.
type registry struct{ name, url string }

// A pullResult describes the outcome of a pull.
type pullResult struct {
	digest     oci.Digest // zero if the pull failed
	err        error
	took       time.Duration
	fromMirror bool // whether the mirror served the manifest
}

func (p pullResult) String() string {
	if p.err != nil {
		return fmt.Sprintf("failed after %v (%v)", p.took, p.err)
	}
	return fmt.Sprintf("%.15s after %v", p.digest, p.took)
}

func (e engine) pull(ctx context.Context, repo string) pullResult {
	start := time.Now()
	p := &pullState{engine: e, repo: repo, tokens: map[string]string{}, hosts: []string{e.registry.url}}
	if e.mirror != "" {
		p.hosts = []string{e.mirror, e.registry.url}
	}

	d, err := p.run(ctx)
	if err != nil {
		d = oci.Digest{}
	}
	return pullResult{digest: d, err: err, took: time.Since(start), fromMirror: p.fromMirror}
}

type pullState struct {
	engine
	repo       string
	hosts      []string          // base URLs to try, in order
	tokens     map[string]string // Authorization header for each host
	fromMirror bool
}

// A response holds an HTTP response and the host that sent it.
type response struct {
	host   string
	header http.Header
	body   []byte
}

func (p *pullState) run(ctx context.Context) (oci.Digest, error) {
	reference := "1"
	if !p.isPodman {
		head, err := p.fetch(ctx, http.MethodHead, "manifests/1")
		if err != nil {
			return oci.Digest{}, err
		}
		if d := head.header.Get("Docker-Content-Digest"); d != "" {
			reference = d
		}
	}

	r, err := p.fetch(ctx, http.MethodGet, "manifests/"+reference)
	if err != nil {
		return oci.Digest{}, err
	}
	p.fromMirror = r.host == p.mirror
	if p.isPodman {
		p.hosts = []string{r.host}
	}

	manifest, err := oci.ParseManifest(r.header.Get("Content-Type"), r.body)
	if err != nil {
		return oci.Digest{}, err
	}

	for _, b := range manifest.Blobs() {
		blob, err := p.fetch(ctx, http.MethodGet, "blobs/"+b.Digest.String())
		if err != nil {
			return oci.Digest{}, err
		}
		if testfarm.Sum256(blob.body) != b.Digest {
			return oci.Digest{}, fmt.Errorf("%s sent corrupt data for %s", blob.host, b.Digest)
		}
	}

	return testfarm.Sum256(r.body), nil
}

// fetch tries each host in order and returns the first 200 response.
func (p *pullState) fetch(ctx context.Context, method, path string) (r response, err error) {
	var failures []string
	for _, host := range p.hosts {
		if r, err = p.fetchFrom(ctx, host, method, path); err == nil {
			return r, nil
		}
		failures = append(failures, err.Error())
	}
	return response{}, fmt.Errorf("%s %.25s: %s", method, path, strings.Join(failures, ", then "))
}

func (p *pullState) fetchFrom(ctx context.Context, host, method, path string) (response, error) {
	target := host + "/v2/" + p.repo + "/" + path
	if host == p.mirror {
		target += "?ns=" + p.registry.name
	}
	if p.eagerAuth && host == p.mirror && p.tokens[host] == "" {
		p.tokens[host] = testfarm.BasicAuth("alice:a-pass")
	}

	r, status, err := p.send(ctx, method, target, p.tokens[host])
	answersChallenge := !p.isPodman || host != p.mirror
	if status == http.StatusUnauthorized && answersChallenge {
		if p.tokens[host], err = p.token(ctx, r.header.Get("WWW-Authenticate")); err == nil {
			r, _, err = p.send(ctx, method, target, p.tokens[host])
		}
	}

	r.host = host
	return r, err
}

var realmPattern = regexp.MustCompile(`realm="([^"]+)"`)

// token requests a token for the given challenge and returns it as an Authorization header value.
func (p *pullState) token(ctx context.Context, challenge string) (string, error) {
	realm := realmPattern.FindStringSubmatch(challenge)
	if realm == nil {
		return "", fmt.Errorf("no realm in challenge %q", challenge)
	}

	authorization := ""
	if p.loggedIn {
		authorization = testfarm.BasicAuth("alice:a-pass")
	}
	query := url.Values{"scope": {"repository:" + p.repo + ":pull"}}
	r, _, err := p.send(ctx, http.MethodGet, realm[1]+"?"+query.Encode(), authorization)
	if err != nil {
		return "", fmt.Errorf("token: %w", err)
	}

	var reply struct{ Token string }
	err = json.Unmarshal(r.body, &reply)
	return "Bearer " + reply.Token, err
}

// send calls sendOnce with the engine's retry policy. containerd retries immediately after 408 and 429. Podman retries
// only after 429, using Retry-After or exponential backoff.
func (p *pullState) send(ctx context.Context, method, target, authorization string) (response, int, error) {
	for try := 1; ; try++ {
		r, status, err := p.sendOnce(ctx, method, target, authorization)
		isLimited := status == http.StatusTooManyRequests
		switch {
		case p.isPodman && isLimited && try < 5:
			seconds, _ := strconv.Atoi(r.header.Get("Retry-After"))
			time.Sleep(time.Duration(min(cmp.Or(seconds, 1<<try), 60)) * time.Second)
		case !p.isPodman && (isLimited || status == http.StatusRequestTimeout) && try < 6:
		default:
			return r, status, err
		}
	}
}

// sendOnce sends one request and follows redirects. Any status but 200 is an error.
func (p *pullState) sendOnce(ctx context.Context, method, target, authorization string) (response, int, error) {
	timeout := 30 * time.Second
	if p.isPodman { // the real Podman has no timeout
		timeout = 3 * time.Minute
		if !strings.HasPrefix(target, "http://127.") {
			timeout = 40 * time.Second // in these tests, a registry that takes this long never responds
		}
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	q, err := http.NewRequestWithContext(ctx, method, target, nil)
	if err != nil {
		return response{}, 0, err
	}
	q.Header["Accept"] = oci.ManifestTypes()
	if p.isPodman {
		q.Header.Set("User-Agent", "containers/5.23.1")
	}
	if authorization != "" {
		q.Header.Set("Authorization", authorization)
	}

	reply, err := p.client.Do(q)
	if err != nil {
		return response{}, 0, err
	}
	defer func() { _ = reply.Body.Close() }()

	body, err := io.ReadAll(reply.Body)
	if reply.StatusCode != http.StatusOK {
		err = fmt.Errorf("status %d from %s", reply.StatusCode, reply.Request.URL.Host)
	}
	return response{header: reply.Header, body: body}, reply.StatusCode, err
}
