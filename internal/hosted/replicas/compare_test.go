package replicas

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

func TestSummariesIdentifySets(t *testing.T) {
	var x, y summary
	var all []oci.Digest
	for i := range uint64(100) {
		all = append(all, oci.FromBytes(oci.SHA256, data(i, 10)))
	}
	for i := range all {
		x.add(summaryOf(all[i]))
		y.add(summaryOf(all[len(all)-1-i]))
	}
	if x != y {
		t.Errorf("sums of one set = %v and %v; want the same", x, y)
	}
	y.add(summaryOf(oci.FromBytes(oci.SHA256, nil)))
	if x.hash == y.hash {
		t.Error("one more blob does not change the sum")
	}
	if got := summaryOf(oci.FromBytes(oci.SHA256, nil)); got != (summary{1, 0xb5263dc5bdba02a}) {
		t.Errorf("sum of the empty blob = %#x; what nodes say to each other must not change", got)
	}
}

func TestCompareRejectsOversizedRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b")
		time.Sleep(2 * time.Second)
		client, err := all["a"].peers.client(member.Member{ID: "b", PeerAddr: "b"})
		if err != nil {
			t.Fatal(err)
		}
		hash := ringHash(all["a"].View(), "catalog")
		for name, q := range map[string]*copiespb.CompareRequest{
			"digests":    {Digests: make([]string, maxCompared+1)},
			"no digests": {Digests: []string{"x"}},
		} {
			q.Node, q.RingHash = "a", hash
			if _, err := client.Compare(t.Context(), q); status.Code(err) != codes.InvalidArgument {
				t.Errorf("Compare with wrong %s = %v; want InvalidArgument", name, err)
			}
		}
		r, err := client.Compare(t.Context(), &copiespb.CompareRequest{Node: "a", RingHash: hash + 1})
		if err != nil || r.GetRingHash() != hash || r.GetShared() != nil {
			t.Errorf("Compare by another ring = %v, %v; want the ring alone", r, err)
		}
	})
}

// A difference that stays, such as garbage, is not listed again and again.
func TestAPermanentDifferenceIsNotListedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, func(c *Config) { c.noRepair = true }, nil)
		all := f.build("a", "b")
		for i := range uint64(40) {
			f.put(data(i, 10), all["a"])
		}
		time.Sleep(30 * time.Second)
		_, before := f.callsOf("Compare")
		time.Sleep(5 * time.Minute)
		if _, bytes := f.callsOf("Compare"); bytes-before > 5*64*2 {
			t.Errorf("%d bytes in 5 minutes; want small messages only", bytes-before)
		}
	})
}

func TestNodesOfDifferentCatalogsDoNotCompare(t *testing.T) {
	view := newFarm(t, 2, nil, nil).nodes[0].View()
	if ringHash(view, "a") == ringHash(view, "b") {
		t.Error("two catalogs have the same ring hash; want different ones, so that their nodes do not repair each other's copies")
	}
}
