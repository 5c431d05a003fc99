//go:build system

package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The releases add up to twice the farm's space, and a host's running images fit into a third of its cache
// (P1, P10, P15).
func TestSystemAnAgedFarmKeepsTheRunningImages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const (
			hosts, services, bases, releases = 6, 20, 3, 400
			baseSize, topSize                = 300 * kB, 300 * kB
			cacheSize                        = releases * topSize / 2 / hosts
		)
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: hosts - 3, Change: cachesOf(cacheSize)})
		whenNew := idleTraffic(f)
		engines := make([]layerStore, hosts)
		for i := range engines {
			engines[i] = layerStore{}
		}
		deploy := func(service int, r release) {
			time.Sleep(5 * time.Second)
			clear(engines[0]) // like a CI runner, it keeps nothing
			for _, host := range []int{service % hosts, (service + 1) % hosts} {
				testfarm.NoError(t, engines[host].pull(t.Context(), f.Nodes[host], r))
			}
		}

		var running [services]release
		unique := int64(bases * baseSize)
		for i := range releases {
			service := i % services
			r := putRelease(t, f, fmt.Sprint("team/service", service),
				testfarm.RandomBytes(uint64(service%bases), baseSize), testfarm.RandomBytes(uint64(bases+i), topSize))
			unique += r.blobs[0].Size + topSize
			deploy(service, r)
			if isRolledBack := i > services && i%13 == 0; isRolledBack {
				r = running[service]
				r.makeLatest(t, f)
				deploy(service, r)
			}
			running[service] = r
			if i%50 == 49 {
				f.Nodes[i/50%hosts].Restart()
				f.Settle()
			}
		}
		copies := float64(f.Hub.Stats().BlobBytes) / float64(unique)
		t.Logf("the upstream sent %.3f times the unique bytes", copies)
		if copies > 1.10 {
			t.Error("want at most 1.10 times")
		}

		time.Sleep(15 * time.Minute)
		wantAsQuiet(t, f, whenNew)

		f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		newcomer := f.AddAgent(nil)
		f.Settle()
		for _, r := range running {
			if err := (layerStore{}).pull(t.Context(), newcomer, r); err != nil {
				t.Errorf("%s in the outage: %v", r.repo, err)
			}
		}
	})
}
