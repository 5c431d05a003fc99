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
	return serveOnSocket(t, adminserver.New(cfg, f, nil, discard()))
}

func serveOnSocket(t *testing.T, h http.Handler) *adminclient.Client {
	t.Helper()
	dir, err := os.MkdirTemp("/tmp", "p2p") // the path of a socket has at most 108 bytes, and t.TempDir is longer
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	path := filepath.Join(dir, "s")
	listener, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	server := adminserver.NewServer(h, discard())
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })
	return client(t, "unix://"+path)
}

func client(t *testing.T, address string) *adminclient.Client {
	t.Helper()
	c, err := adminclient.New(address)
	if err != nil {
		t.Fatalf("NewClient(%q) = %v; want no error", address, err)
	}
	return c
}

func TestClientReadsAllStatusDocuments(t *testing.T) {
	f := newFarm(testMember{id: "a"}, testMember{id: "b"})
	f.members[1].node.Served.Peer.Bytes = 1 << 60 // exact, beyond what a float holds
	f.members[1].node.Served.Disk.Bytes = 1
	c := socketClient(t, f)
	s, err := c.Status(t.Context(), 5*time.Second)
	if err != nil || len(s.Members) != 2 || s.Totals.SavedBytes != 1<<60+1 || s.Members[1].Node.Served.HitRatio != 1 {
		t.Errorf("Status() = %+v, %v; want two members and exact sums", s, err)
	}
	n, err := c.Node(t.Context(), time.Second)
	if err != nil || n.ID != "a" {
		t.Errorf("Node() = %+v, %v; want a", n, err)
	}
	l, err := c.Members(t.Context(), 0)
	if err != nil || l.Self != "a" || len(l.Members) != 2 {
		t.Errorf("Members() = %+v, %v; want two, asked from a", l, err)
	}
	v, err := c.Version(t.Context(), time.Second)
	if err != nil || v.Version != "v1.2.3" || v.Protocol < 1 {
		t.Errorf("Version() = %+v, %v; want v1.2.3", v, err)
	}
}

func TestClientReturnsTheErrorOfTheNode(t *testing.T) {
	c := socketClient(t, newFarm(testMember{id: "a"}))
	_, err := c.Status(t.Context(), time.Hour)
	answer, ok := errors.AsType[*adminapi.Error](err)
	if !ok || answer.Status != http.StatusBadRequest || answer.Code != "bad_request" {
		t.Errorf("Status(1h) = %v; want an AnswerError bad_request", err)
	}
}

func TestABriefStatusHasTheWorstMembersAndTheTotalsOfAll(t *testing.T) {
	var members []testMember
	for i := range 200 {
		members = append(members, testMember{id: fmt.Sprintf("m%03d", i)})
	}
	members[199].node.Alarms = []string{"broken"}
	s, err := socketClient(t, newFarm(members...)).BriefStatus(t.Context(), 25*time.Second)
	if err != nil || len(s.Members) != adminapi.MaxBriefMembers || s.Totals.Answered != 200 {
		t.Fatalf("BriefStatus() has %d members and %d answers, %v; want 50 and 200",
			len(s.Members), s.Totals.Answered, err)
	}
	byID(t, &s, "m199")
}
