package dashboard

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

type warmedImages struct {
	Images
	times map[oci.Image]time.Time
}

func (w warmedImages) Deployments() map[oci.Image]time.Time { return w.times }

func TestLatestPrefersWarmupsToPulls(t *testing.T) {
	named := func(path string) oci.Image { return oci.Image{Repository: oci.Repository{Path: path}} }
	older, newer, pulled := named("older"), named("newer"), named("pulled")

	for _, c := range []struct {
		name      string
		age       time.Duration // of the warm-ups
		receiving [3]int        // hosts that download older, newer and pulled
		want      oci.Image
	}{
		{"idle", time.Hour, [3]int{0, 0, 0}, newer},
		{"older warm-up still running", time.Hour, [3]int{5, 0, 0}, newer},
		{"single pull", time.Hour, [3]int{0, 0, 1}, newer},
		{"shared layer", time.Hour, [3]int{0, 5, 5}, newer},
		{"many pulls", time.Hour, [3]int{0, 0, 2}, pulled},
		{"many pulls after a recent warm-up", time.Minute, [3]int{0, 0, 2}, newer},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				times := map[oci.Image]time.Time{older: time.Now(), newer: time.Now().Add(time.Second)}
				d := New(Deps{Images: warmedImages{times: times}})
				time.Sleep(c.age)

				d.notePulls([]imageapi.Image{
					{Name: older, Receiving: c.receiving[0]},
					{Name: newer, Receiving: c.receiving[1]},
					{Name: pulled, Receiving: c.receiving[2]},
				})

				finished := []imageapi.Image{{Name: older, Bytes: 9}, {Name: newer, Bytes: 1}, {Name: pulled, Bytes: 2}}
				if got := latest(finished, d.startTimes()); got != c.want {
					t.Errorf("latest() = %v; want %v", got, c.want)
				}
			})
		})
	}
}
