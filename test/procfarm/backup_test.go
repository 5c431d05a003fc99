//go:build system

package procfarm_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/procfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// control runs p2pctl, and returns its output. It fails the test unless the exit code is 0.
func control(t *testing.T, n *procfarm.Node, args ...string) string {
	t.Helper()
	out, err := n.Control(t.Context(), p2pctl(t), args...).CombinedOutput()
	if err != nil {
		t.Fatalf("p2pctl %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return string(out)
}

func startServer(t *testing.T, network int) *procfarm.Node {
	t.Helper()
	_, f, _ := start(t, 1, network, 1, 0)
	return f.Nodes[0]
}

// Each round replaces an image, so that a run that gets far enough also deletes a backup and its blobs.
func TestBackupSurvivesKillsAtRandomPoints(t *testing.T) {
	systemtest.OnlyLong(t, "the hosted model interrupts backups")
	n := startServer(t, 71)
	dir := filepath.Join(t.TempDir(), "backups")

	var image *images.Image
	replaceImage := func(seed uint64) {
		if image != nil {
			control(t, n, "image", "rm", hostedRepo+"@"+image.Digest.String())
		}
		var err error
		if image, err = images.Random(t.TempDir(), seed, 1<<20, 2048, 2048, 2048); err == nil {
			err = images.Push(t.Context(), image, n.Registry, hostedRepo, "latest", images.Auth{})
		}
		if err != nil {
			t.Fatal(err)
		}
	}

	replaceImage(0)
	control(t, n, "backup", dir)

	// The limit adapts, so that about half of the runs are killed on any machine.
	const rounds = 100
	limit := 200 * time.Millisecond
	killed := 0
	for round := range uint64(rounds) {
		replaceImage(1 + round)
		ctx, cancel := context.WithTimeout(t.Context(), limit/4+rand.N(limit))
		out, err := n.Control(ctx, p2pctl(t), "backup", dir, "--keep", "2").CombinedOutput()
		switch {
		case err == nil:
			limit = limit * 9 / 10
		case ctx.Err() == nil:
			t.Fatalf("backup after %d kills: %v\n%s", killed, err, out)
		default:
			limit = limit * 10 / 9
			killed++
		}
		cancel()

		var list struct{ Backups []struct{ Number int } }
		if err := json.Unmarshal([]byte(control(t, n, "restore", dir, "--list", "-o", "json")), &list); err != nil {
			t.Fatal(err)
		}
		for _, b := range list.Backups {
			control(t, n, "restore", dir, "--verify", "--from", fmt.Sprint(b.Number))
		}
	}
	t.Logf("killed %d of %d runs", killed, rounds)
	if killed < rounds/5 {
		t.Errorf("killed %d runs; want at least %d", killed, rounds/5)
	}

	control(t, n, "backup", dir, "--keep", "1")
	if blobs, _ := filepath.Glob(dir + "/blobs/*/*"); len(blobs) != 1+len(image.Blobs()) {
		t.Errorf("the directory has %d blobs; want only the %d of the last image", len(blobs), 1+len(image.Blobs()))
	}

	fresh := startServer(t, 72)
	control(t, fresh, "restore", dir)
	if err := pullOnce(t.Context(), fresh, hostedRepo, "latest", image); err != nil {
		t.Error(err)
	}
}

func TestSecondBackupOf10000ImagesIsFast(t *testing.T) {
	systemtest.OnlyLong(t, "the tests in internal/admin/backupdir/farmtest count the copied blobs")
	const total, added = 10_000, 10
	n := startServer(t, 73)
	dir := filepath.Join(t.TempDir(), "backups")

	pushAndBackUp := func(from, to int) time.Duration {
		pushes, ctx := errgroup.WithContext(t.Context())
		pushes.SetLimit(16)
		for i := from; i < to; i++ {
			pushes.Go(func() error { return pushNumbered(ctx, n.Registry, i) })
		}
		if err := pushes.Wait(); err != nil {
			t.Fatal(err)
		}

		began := time.Now()
		out := control(t, n, "backup", dir)
		took := time.Since(began)
		t.Logf("%v: %s", took, out)
		if want := fmt.Sprintf("%d images (copied %d blobs", to, 3*(to-from)); !strings.Contains(out, want) {
			t.Errorf("p2pctl backup printed %q; want %q", out, want)
		}
		return took
	}

	p2pctl(t)
	first := pushAndBackUp(0, total)
	if second := pushAndBackUp(total, total+added); second > first/10 {
		t.Errorf("the second backup took %v; want at most a tenth of %v", second, first)
	}
}

// pushNumbered pushes an image with its own config and a 4 KiB layer to one of 100 repositories.
func pushNumbered(ctx context.Context, registry string, i int) error {
	base := fmt.Sprintf("%s/v2/%s-%d/", registry, hostedRepo, i%100)
	send := func(method, path, mediaType string, content []byte) error {
		req, err := http.NewRequestWithContext(ctx, method, base+path, bytes.NewReader(content))
		if err != nil {
			return err
		}
		req.Header.Set("Content-Type", mediaType)
		res, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}
		defer func() { _ = res.Body.Close() }()
		if body, _ := io.ReadAll(res.Body); res.StatusCode != http.StatusCreated {
			return fmt.Errorf("%s %s = %s %s; want 201", method, path, res.Status, body)
		}
		return nil
	}

	var parts []any
	for _, blob := range [][]byte{fmt.Appendf(nil, `{"image":%d}`, i), fmt.Appendf(nil, "%4096d", i)} {
		d := oci.FromBytes(oci.SHA256, blob)
		err := send(http.MethodPost, "blobs/uploads/?digest="+d.String(), "application/octet-stream", blob)
		if err != nil {
			return err
		}
		parts = append(parts, d, len(blob))
	}
	return send(http.MethodPut, fmt.Sprint("manifests/", i), oci.MediaTypeOCIManifest, fmt.Appendf(nil,
		`{"schemaVersion":2,"config":{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"%s","size":%d},`+
			`"layers":[{"mediaType":"application/vnd.oci.image.layer.v1.tar","digest":"%s","size":%d}]}`, parts...))
}

func TestSkopeoReadsBackup(t *testing.T) {
	systemtest.OnlyLong(t, "backups and archives share the code for their layout")
	skopeo, err := exec.LookPath("skopeo")
	needs.NoError(t, err)
	n := startServer(t, 74)
	dir := filepath.Join(t.TempDir(), "backups")
	for i := range 2 {
		if err := pushNumbered(t.Context(), n.Registry, i); err != nil {
			t.Fatal(err)
		}
	}
	control(t, n, "backup", dir)

	source := "oci:" + dir + ":" + hostedRepo + "-1:1"
	out, err := exec.CommandContext(t.Context(), skopeo, "--insecure-policy", "copy", source, "dir:"+t.TempDir()).
		CombinedOutput()
	if err != nil {
		t.Errorf("skopeo copy %s: %v\n%s", source, err, out)
	}
}
