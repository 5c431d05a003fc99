package farmtest

import (
	"encoding/json"
	"net/http"
	"testing"
	"time"

	"golang.org/x/net/websocket"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// firstEvent subscribes to the dashboard's events at one of n's addresses, and returns the data of the first event with
// the given name.
func firstEvent[T any](t *testing.T, n *testfarm.Node, network, address, query, name string) (data T) {
	t.Helper()
	conn, err := n.Host.DialContext(t.Context(), network, address)
	testfarm.NoError(t, err)
	defer func() { _ = conn.Close() }()
	testfarm.NoError(t, conn.SetDeadline(time.Now().Add(time.Minute)))

	cfg, err := websocket.NewConfig("ws://localhost/v1/events?"+query, "http://localhost")
	testfarm.NoError(t, err)
	events, err := websocket.NewClient(cfg, conn)
	testfarm.NoError(t, err)

	var event struct {
		Name string
		Data json.RawMessage
	}
	for event.Name != name {
		testfarm.NoError(t, websocket.JSON.Receive(events, &event))
	}
	testfarm.NoError(t, json.Unmarshal(event.Data, &data))
	return data
}

// lockedImagesPage returns the images that the dashboard shows to a local user who has no admin token.
func lockedImagesPage(t *testing.T, n *testfarm.Node) imageapi.Listing {
	t.Helper()
	return firstEvent[imageapi.Listing](t, n, "tcp", "127.0.0.1:5080", "images=true", "images")
}

// Without the admin token, the dashboard lists public images and hides private images (P6). It does not contact the
// upstream to tell them apart, even on a host that has not pulled them.
func TestDashboardHidesOnlyPrivateImages(t *testing.T) {
	testfarm.InMirrorFarm(t, func(m testfarm.MirrorFarm) {
		t := m.T
		testfarm.PutImage(t, m.Farm, 3911, testfarm.Web, "stable", 2048)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), m.Server, testfarm.Web, "stable"))
		m.Push("latest", "private")
		m.Want(http.StatusOK, "alice", testfarm.MirrorTag, m.Server)
		time.Sleep(61 * time.Minute) // cached responses expire after an hour
		m.Hub.Reset()

		for _, n := range m.Nodes {
			page := lockedImagesPage(t, n)
			if len(page.Images) != 1 || page.Images[0].Name.Repository.Path != testfarm.Web || page.Hidden != 1 {
				t.Errorf("images on %s = %+v; want the public image and one hidden image", n.Name(), page)
			}
		}
		if got := m.Hub.Stats().SocketBytesRead; got != 0 {
			t.Errorf("the upstream received %d bytes; want none", got)
		}
	})
}
