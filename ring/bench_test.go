package ring_test

import (
	"fmt"
	"testing"

	"github.com/pullonce/pullonce/ring"
)

func BenchmarkFirstUse(b *testing.B) {
	for _, n := range []int{8, 128, 1000} {
		b.Run(fmt.Sprintf("members=%d", n), func(b *testing.B) {
			members := newMembers(n)
			d := digest(0)
			for b.Loop() {
				_ = newView(ring.DefaultPartitions, members).Owner(d)
			}
		})
	}
}

func BenchmarkOwner(b *testing.B) {
	v := ring.NewBuilder(ring.DefaultPartitions).Update(newMembers(100))
	d := digest(0)

	b.Run("Owner", func(b *testing.B) {
		for b.Loop() {
			_ = v.Owner(d)
		}
	})
	b.Run("OwnerWithout", func(b *testing.B) {
		owner := v.Owner(d)
		for b.Loop() {
			_ = v.OwnerWithout(d, owner)
		}
	})
}
