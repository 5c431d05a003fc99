package tracker

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
)

// P1.
func TestOfTwoClaimsThatCrossOneIsGranted(t *testing.T) {
	for withPieces, want := range map[string]string{"": "a", "a": "a", "b": "b"} {
		d := digestOf("rivals")
		for self, other := range map[string]string{"a": "b", "b": "a"} {
			c := newClaims(self)
			_, began := c.begin(d, self == withPieces)
			c.compare(d, other, &nodeClaim{node: other, hasPieces: other == withPieces})
			if granted := c.start(d, began, nil, false) == ""; granted != (self == want) {
				t.Errorf("with pieces at %q, the claim of %s is granted: %t; want only that of %s",
					withPieces, self, granted, want)
			}
		}
	}
}

func TestWhichRivalClaimsDoNotCount(t *testing.T) {
	d := digestOf("rivals")
	for name, start := range map[string]func(c *claims, began uint64) string{
		"of a node that is avoided": func(c *claims, began uint64) string {
			return c.start(d, began, []string{"a"}, false)
		},
		"against a final claim": func(c *claims, began uint64) string { return c.start(d, began, nil, true) },
		"from before this node has asked": func(c *claims, _ uint64) string {
			_, began := c.begin(d, false)
			return c.start(d, began, nil, false)
		},
	} {
		c := newClaims("b")
		_, began := c.begin(d, false)
		c.compare(d, "a", &nodeClaim{node: "a"})
		if rival := start(c, began); rival != "" {
			t.Errorf("start gives way to a claim %s; want it ignored", name)
		}
	}
}

// P1.
func TestAReadThatHasBegunGoesOnUntilItFails(t *testing.T) {
	c, d := newClaims("b"), digestOf("begun")
	_, began := c.begin(d, false)
	c.start(d, began, nil, false)
	if reading, _, _ := c.compare(d, "a", &nodeClaim{node: "a", hasPieces: true}); !reading {
		t.Error("a later rival is not told of the read")
	}
	c.release(d, false)
	if reading, about, _ := c.compare(d, "a", nil); reading || about != nil {
		t.Errorf("compare after the read has failed = %t, %v; want no claim", reading, about)
	}
}

func TestAnotherNodesClaimExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, d := newClaims("b"), digestOf("expires")
		_, began := c.begin(d, false)
		c.compare(d, "a", &nodeClaim{node: "a"})
		if rival := c.start(d, began, nil, false); rival != "a" {
			t.Errorf("start = %q; want a, which goes first", rival)
		}
		time.Sleep(timing.HintTTL + time.Second)
		if rival := c.start(d, began, nil, false); rival != "" {
			t.Errorf("start after %v = %q; want the old claim forgotten", timing.HintTTL, rival)
		}
		c.release(d, true)
		if !c.isReading(d) {
			t.Error("a finished read does not count any more; want it to for a while")
		}
		time.Sleep(timing.HintTTL + time.Second)
		if c.expire(); c.isReading(d) || len(c.remote) > 0 {
			t.Error("a finished read counts for ever")
		}
	})
}
