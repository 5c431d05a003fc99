package tracker

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
)

// If two nodes claim a download simultaneously, exactly one wins. A node that has pieces takes precedence, and ties go
// to the lower ID (P1).
func TestClaimConflictHasOneWinner(t *testing.T) {
	for withPieces, want := range map[string]string{"": "a", "a": "a", "b": "b"} {
		d := digestOf("rivals")
		for self, other := range map[string]string{"a": "b", "b": "a"} {
			c := newClaims(self)
			_, began := c.begin(d, self == withPieces)
			c.compare(d, other, &nodeClaim{node: other, hasPieces: other == withPieces})
			if granted := c.start(d, began, nil, false) == ""; granted != (self == want) {
				t.Errorf("with pieces on node %q, claim by %s granted = %t; want node %s to win",
					withPieces, self, granted, want)
			}
		}
	}
}

func TestClaimIgnoresInapplicableConflicts(t *testing.T) {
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
			t.Errorf("%s: start() = %q; want no competing node", name, rival)
		}
	}
}

// Once a download has started, its claim takes precedence over later claims until the download fails (P1).
func TestClaimIsHeldUntilDownloadFails(t *testing.T) {
	c := newClaims("b")
	d := digestOf("begun")
	_, began := c.begin(d, false)
	c.start(d, began, nil, false)
	if reading, _, _ := c.compare(d, "a", &nodeClaim{node: "a", hasPieces: true}); !reading {
		t.Error("compare() during the download returned reading = false; want true")
	}

	c.release(d, false)
	if reading, pending, _ := c.compare(d, "a", nil); reading || pending != nil {
		t.Errorf("compare() after the download failed = %t, %v; want false, nil", reading, pending)
	}
}

func TestClaimExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newClaims("b")
		d := digestOf("expires")
		_, began := c.begin(d, false)
		c.compare(d, "a", &nodeClaim{node: "a"})
		if rival := c.start(d, began, nil, false); rival != "a" {
			t.Errorf("start() = %q; want node a, which has the lower ID", rival)
		}

		time.Sleep(timing.HintTTL + time.Second)
		if rival := c.start(d, began, nil, false); rival != "" {
			t.Errorf("start() after %v = %q; want no competing node", timing.HintTTL, rival)
		}

		c.release(d, true)
		if !c.isReading(d) {
			t.Error("isReading() = false immediately after a successful download; want true")
		}

		// The first peer claim is already gone, so add another for expire to remove.
		c.compare(digestOf("other"), "a", &nodeClaim{node: "a"})
		time.Sleep(timing.HintTTL + time.Second)
		if c.expire(); c.isReading(d) || len(c.local) > 0 || len(c.remote) > 0 {
			t.Error("claims remain after HintTTL; want all claims expired")
		}
	})
}
