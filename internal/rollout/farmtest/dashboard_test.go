package farmtest

import (
	"bufio"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// lockedImagesPage returns the images that the dashboard shows to a local user who has no admin token.
func lockedImagesPage(t *testing.T, n *testfarm.Node) (page imageapi.Listing) {
	t.Helper()
	r, err := n.Client().Get("http://127.0.0.1:5080/v1/events?images=true")
	testfarm.NoError(t, err)
	defer func() { _ = r.Body.Close() }()

	lines := bufio.NewScanner(r.Body)
	for lines.Scan() {
		if lines.Text() == "event: images" && lines.Scan() {
			testfarm.NoError(t, json.Unmarshal([]byte(strings.TrimPrefix(lines.Text(), "data: ")), &page))
			return page
		}
	}
	t.Fatalf("event stream (status %s) closed before an images event arrived: %v", r.Status, lines.Err())
	return page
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
