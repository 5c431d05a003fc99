package testfarm_test

import (
	"bytes"
	"context"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A manifestNode is a node that returns the same manifest for every request.
type manifestNode struct {
	trackerpb.UnimplementedTrackerServer

	id    string
	raw   []byte
	asked atomic.Int64
}

func (c *manifestNode) name() string { return c.id }

func (c *manifestNode) Document(_ context.Context, q *trackerpb.DocumentRequest) (*trackerpb.DocumentReply, error) {
	c.asked.Add(1)
	return &trackerpb.DocumentReply{Digest: q.GetReference(), MediaType: oci.MediaTypeOCIManifest, Body: c.raw}, nil
}

// open starts the node's peer server.
func (c *manifestNode) open(t *testing.T) member.Member {
	t.Helper()
	return member.Member{ID: c.id, BootID: "boot", PeerAddr: serveFake(t, c)}
}

func TestAPeerThatGivesAWrongManifestIsBlamedAndNotAskedAgain(t *testing.T) {
	t.Parallel()
	liar, good := &manifestNode{id: "liar", raw: []byte(`{"forged":true}`)}, &manifestNode{id: "good"}
	nodes := []member.Member{liar.open(t), good.open(t)}
	node := startNode(t, "honest", &memoryUpstream{}, nodes...)
	view := directoryOf("honest", nodes...).view
	raw, d := []byte("{}"), oci.Digest{}
	for view.Owner(d) != "liar" || view.OwnerWithout(d, "liar") != "good" {
		raw = append(raw, ' ')
		d = oci.FromBytes(oci.SHA256, raw)
	}
	good.raw = raw
	q := tracker.Question{Kind: tracker.GetManifest, Repository: oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}, Reference: oci.Reference{Digest: d}}
	for range 3 {
		a, err := node.tracker.Ask(t.Context(), d.String(), q, func(context.Context) (tracker.Answer, error) {
			return tracker.Answer{}, errors.New("the node that asks owns nothing here")
		})
		if err != nil || !bytes.Equal(a.Body, raw) {
			t.Fatalf("Ask = %q, %v; want the manifest from who does not lie", a.Body, err)
		}
	}
	if liar.asked.Load() != 1 || good.asked.Load() != 3 {
		t.Errorf("the liar was asked %d times and its successor %d; want 1 and 3", liar.asked.Load(), good.asked.Load())
	}
	if s := node.Stats(); s.Lost != 0 {
		t.Errorf("%d nodes counted as lost; want none", s.Lost)
	}
	other := q
	other.Reference = oci.Reference{Digest: oci.FromBytes(oci.SHA256, liar.raw)}
	if a, err := node.tracker.Ask(t.Context(), d.String(), other, nil); err != nil || !bytes.Equal(a.Body, liar.raw) {
		t.Errorf("Ask for what the liar does have = %q, %v; want it trusted with that", a.Body, err)
	}
}
