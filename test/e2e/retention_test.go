//go:build system

package e2e

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	keepOneTag  = `[{"match":"team/*","keep_tags":1,"keep_pulled_within":"0"}]`
	keepTwoTags = `[{"match":"team/*","keep_tags":2,"keep_pulled_within":"0"}]`
)

// During an upgrade, a prune on an upgraded server must not delete what another server's rules would keep, whichever
// server leads the catalog (P8). Once all servers agree, the rules apply to the images of the previous release.
func TestRetentionDuringUpgrade(t *testing.T) {
	systemtest.OnlyLong(t, "TestRetentionWaitsWhileServersDisagree covers servers of one release")
	t.Parallel()
	previous := buildPreviousRelease(t)
	current := systemtest.Program(t, "./cmd/p2pd")
	ctx := systemtest.Context(t, 10*time.Minute)

	f, err := procfarm.New(procfarm.Config{
		Program:   previous,
		Dir:       t.TempDir(),
		Nodes:     3,
		FreePorts: true,
		Upstream:  "http://127.0.0.1:1",
		Settings:  "hosted: {anonymous_writes: true, min_free: 1MiB}\n",
	})
	must(t, err)
	t.Cleanup(func() { must(t, f.Close()) })
	for _, n := range f.Nodes {
		must(t, n.Start("P2PD_HOSTED_RETENTION="+keepTwoTags))
	}
	must(t, f.Settle(ctx))

	for i := range uint64(3) {
		image, err := images.Random(t.TempDir(), i, 4096)
		must(t, err)
		must(t, f.Await(ctx, func(ctx context.Context) error {
			return images.Push(ctx, image, f.Nodes[0].Registry, "farm.internal/team/app", fmt.Sprint(i), images.Auth{})
		}))
	}

	upgrade := func(n *procfarm.Node) {
		must(t, n.Stop())
		n.Command = []string{current}
		must(t, n.Start("P2PD_HOSTED_RETENTION="+keepOneTag))
		must(t, f.Settle(ctx))
	}
	for i, n := range f.Nodes[:2] {
		upgrade(n)
		for _, upgraded := range f.Nodes[:i+1] {
			_, err := upgraded.Admin().CollectGarbage(ctx, false)
			if err == nil || !strings.Contains(err.Error(), f.Nodes[2].HostName) {
				t.Errorf("prune with %d upgraded servers = %v; want an error that lists the others", i+1, err)
			}
		}
		must(t, f.Await(ctx, func(ctx context.Context) error { return checkTags(ctx, n, `["0","1","2"]`) }))
	}

	upgrade(f.Nodes[2])
	must(t, f.Await(ctx, func(ctx context.Context) error {
		_, err := f.Nodes[0].Admin().CollectGarbage(ctx, false)
		return err
	}))
	must(t, checkTags(ctx, f.Nodes[0], `["2"]`))
}

// checkTags returns an error unless team/app has the tags in the given JSON list.
func checkTags(ctx context.Context, n *procfarm.Node, want string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, n.Registry+"/v2/farm.internal/team/app/tags/list", nil)
	if err != nil {
		return err
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer func() { _ = res.Body.Close() }()

	if body, _ := io.ReadAll(res.Body); !strings.Contains(string(body), want) {
		return fmt.Errorf("tag list = %s; want %s", body, want)
	}
	return nil
}
