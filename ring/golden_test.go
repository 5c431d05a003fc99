package ring_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/golden"
)

// Nodes running different releases must agree on which node owns each blob (P8). If this test fails, fix the code
// instead of running it with -update.
func TestPlacementMatchesGoldenFile(t *testing.T) {
	golden.Check(t, "testdata/golden.txt", placement(), "this change would move blobs in all existing farms")
}

func placement() string {
	var out strings.Builder
	for _, n := range []int{1, 2, 5, 50, 1000} {
		members := newMembers(n)
		if n == 5 {
			members[4].Egress = false
		}
		v := newView(ring.DefaultPartitions, members)
		fmt.Fprintf(&out, "members %d hash %016x table %016x\n", n, v.Hash(),
			xxhash.Sum64String(strings.Join(owners(v), "\n")))

		for i := range 8 {
			d := digest(i)
			fmt.Fprintf(&out, "%s partition %d owner %s without it %q zone-1 %q\n",
				d, v.PartitionOf(d.String()), v.Owner(d),
				v.OwnerWithout(d, v.Owner(d)), v.ZoneOwner(d, "zone-1"))
		}

		const tag = "docker.io/library/nginx:latest"
		odd := func(id string) bool { return id[len(id)-1]%2 == 1 }
		fmt.Fprintf(&out, "%s owner %s among the odd ones %q\n", tag, v.OwnerOf(tag), v.OwnerAmong(odd, tag))
	}
	return out.String()
}
