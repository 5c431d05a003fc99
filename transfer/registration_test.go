package transfer

import (
	"fmt"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/baddisk"
)

// routeRegistration creates a farm of the given size and returns a function that routes one registration request.
func routeRegistration(tb testing.TB, size int) (route func(), farm *fixedMembers) {
	mgr, farm := newManager(tb, size, &baddisk.Disk{})
	d := oci.FromBytes(oci.SHA256, []byte("blob"))
	q := &transferpb.RegisterRequest{Node: &transferpb.Node{Id: "n1"}}
	return func() { mgr.redirectTarget(d, oci.Repository{}, q) }, farm
}

// When a peer registers to download a blob, finding the node that should handle the request takes only a few member
// lookups, even in a large farm (P14).
func TestRegistrationIsRoutedWithoutScanningAllMembers(t *testing.T) {
	route, farm := routeRegistration(t, 200)
	route()

	farm.lookups = 0
	if route(); farm.lookups > 5 {
		t.Errorf("routing one registration request looked up %d of 200 members; want at most 5", farm.lookups)
	}
}

func BenchmarkRegistration(b *testing.B) {
	for _, size := range []int{200, 4000} {
		b.Run(fmt.Sprint("members=", size), func(b *testing.B) {
			route, _ := routeRegistration(b, size)
			for b.Loop() {
				route()
			}
		})
	}
}
