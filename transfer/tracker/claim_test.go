package tracker

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
)

// If two nodes simultaneously claim the right to download a blob, exactly one wins. A node that already has part of the
// blob takes precedence, and ties go to the lower node ID (P1).
func TestDownloadClaimConflictHasOneWinner(t *testing.T) {
	for withPieces, want := range map[string]string{"": "a", "a": "a", "b": "b"} {
		d := digestOf("rivals")
		for self, other := range map[string]string{"a": "b", "b": "a"} {
			c := newClaims(self)
			_, began := c.begin(d, self == withPieces)
			c.compare(d, other, &nodeClaim{node: other, hasPieces: other == withPieces})
			if granted := c.start(d, began, nil, false) == ""; granted != (self == want) {
				t.Errorf("when node %q has part of the blob, node %s may download = %t; want only node %s to download",
					withPieces, self, granted, want)
			}
		}
	}
}

func TestDownloadClaimIgnoresIrrelevantPeerClaims(t *testing.T) {
	d := digestOf("rivals")
	for name, start := range map[string]func(c *claims, began uint64) string{
		"peer is excluded": func(c *claims, began uint64) string {
			return c.start(d, began, []string{"a"}, false)
		},
		"local claim is final": func(c *claims, began uint64) string { return c.start(d, began, nil, true) },
		"peer claim predates local claim": func(c *claims, _ uint64) string {
			_, began := c.begin(d, false)
			return c.start(d, began, nil, false)
		},
	} {
		c := newClaims("b")
		_, began := c.begin(d, false)
		c.compare(d, "a", &nodeClaim{node: "a"})
		if rival := start(c, began); rival != "" {
			t.Errorf("%s: node %q won the right to download; want the local node to win", name, rival)
		}
	}
}

// Once a node has started to download a blob, no other node can claim that download unless it fails (P1).
func TestDownloadClaimIsHeldUntilDownloadFails(t *testing.T) {
	c := newClaims("b")
	d := digestOf("begun")
	_, began := c.begin(d, false)
	c.start(d, began, nil, false)
	if reading, _, _ := c.compare(d, "a", &nodeClaim{node: "a", hasPieces: true}); !reading {
		t.Error("competing peer was told that no download is running; want the running download reported")
	}

	c.release(d, false)
	if reading, pending, _ := c.compare(d, "a", nil); reading || pending != nil {
		t.Errorf("after the download failed: downloading = %t, pending claim = %v; want false, nil", reading, pending)
	}
}

func TestDownloadClaimExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newClaims("b")
		d := digestOf("expires")
		_, began := c.begin(d, false)
		c.compare(d, "a", &nodeClaim{node: "a"})
		if rival := c.start(d, began, nil, false); rival != "a" {
			t.Errorf("node %q won the right to download; want node a, which has the lower ID", rival)
		}

		time.Sleep(timing.HintTTL + time.Second)
		if rival := c.start(d, began, nil, false); rival != "" {
			t.Errorf("after %v, node %q still has the right to download; want its claim expired", timing.HintTTL, rival)
		}

		c.release(d, true)
		if !c.isReading(d) {
			t.Error("claim was removed immediately after a successful download; want it kept until it expires")
		}

		// Add a new claim from a peer, so that expire has both a local and a remote claim to remove.
		c.compare(digestOf("other"), "a", &nodeClaim{node: "a"})
		time.Sleep(timing.HintTTL + time.Second)
		if c.expire(); c.isReading(d) || len(c.local) > 0 || len(c.remote) > 0 {
			t.Error("claims remain after HintTTL; want all claims expired")
		}
	})
}
