package adminserver_test

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
)

// socketClient serves f on a unix socket until the test ends, and returns a client for it.
func socketClient(t *testing.T, f adminserver.Backend) *adminclient.Client {
	t.Helper()
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	cfg.Version = "v1.2.3"
	return serveOnSocket(t, adminserver.New(cfg, f, nil, discardLogger()))
}

func serveOnSocket(t *testing.T, h http.Handler) *adminclient.Client {
	t.Helper()
	dir, err := os.MkdirTemp("/tmp", "p2p") // t.TempDir can exceed the 108-byte limit for socket paths
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })

	path := filepath.Join(dir, "s")
	listener, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}

	server := adminserver.NewServer(h, discardLogger())
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })
	return newClient(t, "unix://"+path)
}

func newClient(t *testing.T, address string) *adminclient.Client {
	t.Helper()
	c, err := adminclient.New(address)
	if err != nil {
		t.Fatalf("adminclient.New(%q) = %v; want no error", address, err)
	}
	return c
}

func TestClientReadsStatusEndpoints(t *testing.T) {
	f := newFarm(testMember{id: "a"}, testMember{id: "b"})
	f.members[1].node.Served.Peer.Bytes = 1 << 60 // large enough that a float64 total would lose precision
	f.members[1].node.Served.Disk.Bytes = 1
	c := socketClient(t, f)

	s, err := c.Status(t.Context(), 5*time.Second)
	if err != nil || len(s.Members) != 2 || s.Totals.SavedBytes != 1<<60+1 || s.Members[1].Node.Served.HitRatio != 1 {
		t.Errorf("Status() = %+v, %v; want 2 members, 1<<60+1 saved bytes and a hit ratio of 1", s, err)
	}

	n, err := c.Node(t.Context(), time.Second)
	if err != nil || n.ID != "a" {
		t.Errorf("Node() = %+v, %v; want node ID a", n, err)
	}

	l, err := c.Members(t.Context(), 0)
	if err != nil || l.Self != "a" || len(l.Members) != 2 {
		t.Errorf("Members() = %+v, %v; want 2 members and Self = a", l, err)
	}

	v, err := c.Version(t.Context(), time.Second)
	if err != nil || v.Version != "v1.2.3" || v.Protocol < 1 {
		t.Errorf("Version() = %+v, %v; want v1.2.3", v, err)
	}
}

func TestClientReturnsAPIError(t *testing.T) {
	c := socketClient(t, newFarm(testMember{id: "a"}))
	_, err := c.Status(t.Context(), time.Hour)
	apiErr, ok := errors.AsType[*adminapi.Error](err)
	if !ok || apiErr.Status != http.StatusBadRequest || apiErr.Code != "bad_request" {
		t.Errorf("Status() with a 1h timeout = %v; want an adminapi.Error with code bad_request", err)
	}
}

// A brief status truncates the member list but keeps members that have problems. Its totals cover the whole farm.
func TestBriefStatusKeepsUnhealthyMembers(t *testing.T) {
	var members []testMember
	for i := range 200 {
		members = append(members, testMember{id: fmt.Sprintf("m%03d", i)})
	}
	members[199].node.Alarms = []string{"broken"}

	s, err := socketClient(t, newFarm(members...)).BriefStatus(t.Context(), 25*time.Second)
	if err != nil || len(s.Members) != adminapi.MaxBriefMembers || s.Totals.Answered != 200 {
		t.Fatalf("BriefStatus() reported %d members and %d responses (error: %v); want 50 members and 200 responses",
			len(s.Members), s.Totals.Answered, err)
	}
	memberByID(t, &s, "m199")
}
