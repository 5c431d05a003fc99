package testfarm

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
)

func NoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// BlobFile returns the path of a stored blob.
func BlobFile(n *Node, d oci.Digest) string {
	return filepath.Join(n.Config.DataDir, "blobs", d.Algorithm(), d.Hex()[:2], d.Hex())
}

// AwaitBlobs waits until the node has stored all of an image's blobs. A pull can complete before they are stored.
func AwaitBlobs(f *Farm, n *Node, i *images.Image) {
	for _, b := range i.Blobs() {
		f.Eventually("the blob to be stored on disk", func() bool {
			_, err := os.Stat(BlobFile(n, oci.MustDigest(b.Digest.String())))
			return err == nil
		})
	}
}

// StatusAt returns the farm status reported by n, and the state of the member with the given ID. The state is "" for an
// unlisted member.
func StatusAt(t *testing.T, n *Node, id string) (adminapi.FarmStatus, member.State) {
	t.Helper()
	s, err := n.Admin().Status(t.Context(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}

	i := slices.IndexFunc(s.Members, func(m adminapi.MemberStatus) bool { return m.ID == id })
	if i < 0 {
		return s, ""
	}
	return s, s.Members[i].State
}

// ScrapedFarm starts a single-node farm with metrics.listen set. The returned function fetches the node's metrics.
func ScrapedFarm(t *testing.T) (f *Farm, scrape func() string) {
	t.Helper()
	f = Start(t, Options{Servers: 1, Change: func(_ int, c *node.Config) {
		c.MetricsListen = "0.0.0.0:5081"
	}})

	return f, func() string {
		r, err := f.Client(f.Outside).Get("http://" + f.Nodes[0].Host.IP().String() + ":5081/metrics")
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = r.Body.Close() }()

		body, err := io.ReadAll(r.Body)
		if err != nil || r.StatusCode != http.StatusOK {
			t.Fatalf("GET /metrics = %s, %v: %s; want 200", r.Status, err, body)
		}
		return string(body)
	}
}

// WarningsOf returns the warnings of one kind in the farm's status, as text.
func WarningsOf(t *testing.T, f *Farm, kind string) string {
	t.Helper()
	s, err := f.Nodes[0].Admin().Status(t.Context(), 25*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprint(slices.DeleteFunc(s.Warnings, func(w adminapi.Warning) bool { return w.Kind != kind }))
}

func IsTimeout(err error) bool {
	var timeout net.Error
	return errors.As(err, &timeout) && timeout.Timeout()
}

// HasAlarm reports whether any of the node's alarms contains the given substring.
func HasAlarm(n *Node, text string) bool {
	return slices.ContainsFunc(n.MustStatus().Alarms, func(alarm string) bool { return strings.Contains(alarm, text) })
}

func WantWithin(t *testing.T, what string, took, limit time.Duration) {
	t.Helper()
	if took > limit {
		t.Errorf("%s took %v; want at most %v", what, took, limit)
	}
}
