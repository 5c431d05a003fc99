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

// awaitVoters waits until all nodes know three voters, and each voter has applied the whole log. It returns the
// catalog's term.
func awaitVoters(t *testing.T, f *procfarm.Farm) (term uint64) {
	t.Helper()
	err := f.Await(t.Context(), func(ctx context.Context) error {
		commits := map[uint64]bool{}
		for _, n := range f.Nodes {
			var s adminapi.CatalogStatus
			out, err := n.Control(ctx, p2pctl(t), "catalog", "-o", "json").Output()
			if err != nil || json.Unmarshal(out, &s) != nil || len(s.Voters) != 3 {
				return fmt.Errorf("p2pctl catalog on %s: %s", n.Name, out)
			}
			if term = s.Term; s.State == adminapi.CatalogVoter {
				commits[s.Applied] = true
			}
		}
		if len(commits) != 1 {
			return fmt.Errorf("the voters have applied the log up to %v", commits)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return term
}

// pullOnce reads an image by its tag, and repeats no request. It fails unless it gets the image's manifest and blobs.
func pullOnce(ctx context.Context, n *procfarm.Node, repo, tag string, i *images.Image) error {
	get := func(path, want string) error {
		status, digest, err := get(ctx, n.Registry+"/v2/"+repo+path)
		if err == nil && digest != want {
			err = fmt.Errorf("GET %s%s at %s = %d, %s; want %s", repo, path, n.Name, status, digest, want)
		}
		return err
	}
	err := get("/manifests/"+tag, i.Digest.String())
	for _, b := range i.Blobs() {
		err = errors.Join(err, get("/blobs/"+b.Digest.String(), b.Digest.String()))
	}
	return err
}

// P3, P5.
func TestSystemTheDocumentedStepsRepairAFarmThatLostTwoOfThreeHosts(t *testing.T) {
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	_, f, _ := start(t, 3, 32, 1, 0)
	ctx, left := t.Context(), f.Nodes[2]
	old, err := images.Random(t.TempDir(), 1, 300<<10)
	must(err)
	next, err := images.Random(t.TempDir(), 2, 300<<10)
	must(err)
	awaitVoters(t, f)
	must(images.Push(ctx, old, left.Registry, hostedRepo, "old", images.Auth{}))
	awaitVoters(t, f)
	f.Remove(f.Nodes[0])
	f.Remove(f.Nodes[0])

	must(pullOnce(ctx, left, hostedRepo, "old", old))
	if err := images.Push(ctx, next, left.Registry, hostedRepo, "new", images.Auth{}); err == nil ||
		!strings.Contains(err.Error(), "503") {
		t.Errorf("push without a quorum = %v; want status 503", err)
	}
	must(f.Await(ctx, func(ctx context.Context) error {
		out, _ := left.Control(ctx, p2pctl(t), "status").Output()
		const effect = "pulling a hosted image by tag may fail or return an outdated image (see hosted.stale_tag_ttl"
		if !strings.Contains(string(out), effect) || !strings.Contains(string(out), "to do: start p2pd on") {
			return fmt.Errorf("p2pctl status does not say what is missing:\n%s", out)
		}
		return nil
	}))
	if out, err := left.Control(ctx, p2pctl(t), "catalog", "restore").CombinedOutput(); err != nil {
		t.Fatalf("p2pctl catalog restore: %v\n%s", err, out)
	}
	must(f.Await(ctx, func(ctx context.Context) error { // the ring changes a moment later
		return images.Push(ctx, next, left.Registry, hostedRepo, "new", images.Auth{})
	}))
	must(errors.Join(pullOnce(ctx, left, hostedRepo, "old", old), pullOnce(ctx, left, hostedRepo, "new", next)))
}

// get returns the status of a response and the digest of its body.
func get(ctx context.Context, url string) (status int, digest string, err error) {
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return 0, "", err
	}
	q.Header.Set("Accept", "*/*")
	r, err := http.DefaultClient.Do(q)
	if err != nil {
		return 0, "", err
	}
	defer func() { _ = r.Body.Close() }()
	sum := sha256.New()
	_, err = io.Copy(sum, r.Body)
	return r.StatusCode, fmt.Sprintf("sha256:%x", sum.Sum(nil)), err
}
