//go:build system

package procfarm_test

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

const hostedRepo = "farm.internal/team/app"

var p2pctl = buildOnce("p2pctl")

// awaitVoters waits until every node reports three catalog voters and all voters have applied the same log index. It
// returns the current Raft term.
func awaitVoters(t *testing.T, f *procfarm.Farm) (term uint64) {
	t.Helper()
	err := f.Await(t.Context(), func(ctx context.Context) error {
		applied := map[uint64]bool{}
		for _, n := range f.Nodes {
			var s adminapi.CatalogStatus
			out, err := n.Control(ctx, p2pctl(t), "catalog", "-o", "json").Output()
			if err != nil || json.Unmarshal(out, &s) != nil || len(s.Voters) != 3 {
				return fmt.Errorf("p2pctl catalog on %s = %s; want 3 voters", n.Name, out)
			}
			if term = s.Term; s.State == adminapi.CatalogVoter {
				applied[s.Applied] = true
			}
		}

		if len(applied) != 1 {
			return fmt.Errorf("applied log indexes = %v; want the same index on all voters", applied)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return term
}

// pullOnce pulls an image by tag without retrying. It returns an error unless the manifest and all blobs have the
// expected digests.
func pullOnce(ctx context.Context, n *procfarm.Node, repo, tag string, i *images.Image) error {
	get := func(path, want string) error {
		status, digest, err := get(ctx, n.Registry+"/v2/"+repo+path)
		if err == nil && digest != want {
			err = fmt.Errorf("GET %s%s on %s = status %d, digest %s; want %s", repo, path, n.Name, status, digest, want)
		}
		return err
	}

	err := get("/manifests/"+tag, i.Digest.String())
	for _, b := range i.Blobs() {
		err = errors.Join(err, get("/blobs/"+b.Digest.String(), b.Digest.String()))
	}
	return err
}

// After two of three servers are lost, the survivor must still serve hosted images, and the documented recovery
// procedure must make pushes work again (P3, P5).
func TestSystemCatalogRestoreRecoversFromQuorumLoss(t *testing.T) {
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	_, f, _ := start(t, 3, 32, 1, 0)
	ctx := t.Context()
	survivor := f.Nodes[2]
	old, err := images.Random(t.TempDir(), 1, 300<<10)
	must(err)
	next, err := images.Random(t.TempDir(), 2, 300<<10)
	must(err)

	awaitVoters(t, f)
	must(images.Push(ctx, old, survivor.Registry, hostedRepo, "old", images.Auth{}))
	awaitVoters(t, f)
	f.Remove(f.Nodes[0])
	f.Remove(f.Nodes[0])

	must(pullOnce(ctx, survivor, hostedRepo, "old", old))
	err = images.Push(ctx, next, survivor.Registry, hostedRepo, "new", images.Auth{})
	if err == nil || !strings.Contains(err.Error(), "503 Service Unavailable") {
		t.Errorf("push without a quorum = %v; want status 503", err)
	}

	must(f.Await(ctx, func(ctx context.Context) error {
		out, _ := survivor.Control(ctx, p2pctl(t), "status").Output()
		const effect = "pulling a hosted image by tag may fail or return an outdated image (see hosted.stale_tag_ttl"
		if !strings.Contains(string(out), effect) || !strings.Contains(string(out), "to do: start p2pd on") {
			return fmt.Errorf("p2pctl status does not report the impact of quorum loss and how to recover:\n%s", out)
		}
		return nil
	}))

	if out, err := survivor.Control(ctx, p2pctl(t), "catalog", "restore").CombinedOutput(); err != nil {
		t.Fatalf("p2pctl catalog restore: %v\n%s", err, out)
	}
	must(f.Await(ctx, func(ctx context.Context) error { // retry until the lost servers have left the hash ring
		return images.Push(ctx, next, survivor.Registry, hostedRepo, "new", images.Auth{})
	}))
	must(errors.Join(pullOnce(ctx, survivor, hostedRepo, "old", old), pullOnce(ctx, survivor, hostedRepo, "new", next)))
}

// get sends a GET request and returns the response's status code and the digest of its body.
func get(ctx context.Context, url string) (status int, digest string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return 0, "", err
	}
	req.Header.Set("Accept", "*/*")

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer func() { _ = resp.Body.Close() }()

	sum := sha256.New()
	_, err = io.Copy(sum, resp.Body)
	return resp.StatusCode, fmt.Sprintf("sha256:%x", sum.Sum(nil)), err
}
