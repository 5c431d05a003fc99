//go:build system

package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// After hundreds of releases, the farm must still be able to serve all running images during an outage. The releases
// total twice the agents' cache capacity, and a host's running images fit in a third of its cache. As in a Helm
// deployment, no client pulls through the servers (P1, P10, P13, P15).
func TestSystemRunningImagesSurviveCacheChurn(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const (
			servers                          = 3
			hosts, services, bases, releases = 6, 20, 3, 400
			baseSize, topSize                = 300 * kB, 300 * kB
			cacheSize                        = releases * topSize / 2 / hosts
		)
		configure := func(c *node.Config) {
			withCacheSize(cacheSize)(0, c)
			testfarm.MirrorCredentials(c)
			share(t, c, testfarm.SecretRepo)
		}
		f := startMirrorFarm(t, testfarm.Options{Servers: servers, Agents: hosts}, configure).Farm
		baseline := idleTraffic(f)

		engines := make([]layerStore, hosts)
		for i := range engines {
			engines[i] = layerStore{}
		}

		deploy := func(service int, r release) {
			time.Sleep(5 * time.Second)
			clear(engines[0]) // the first host discards its layers, like a CI runner
			for _, host := range []int{service % hosts, (service + 1) % hosts} {
				testfarm.NoError(t, engines[host].pull(t.Context(), f.Agents()[host], r))
			}
		}

		var running [services]release
		unique := int64(bases * baseSize)
		for i := range releases {
			service := i % services
			repo := fmt.Sprint("team/service", service)
			if service == services-1 {
				repo = testfarm.SecretRepo
			}
			r := putRelease(t, f, repo,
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
				f.Nodes[i/50].Restart()
				f.Settle()
			}

			if i == releases/2 {
				old := f.Servers()[0]
				f.Kill(old)
				f.AwaitReady(f.Replace(old, f.AddHost(), configure))
				time.Sleep(15 * time.Minute) // wait for the old server to leave the hash ring
			}
		}

		copies := float64(f.Hub.Stats().BlobBytes) / float64(unique)
		t.Logf("upstream sent each byte %.3f times on average", copies)
		if copies > 1.10 {
			t.Errorf("upstream sent each byte %.3f times on average; want at most 1.10", copies)
		}

		time.Sleep(15 * time.Minute)
		wantIdleTrafficNear(t, f, baseline)

		f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		newcomer := f.AddAgent(configure)
		f.Settle()
		for _, r := range running {
			if err := (layerStore{}).pull(t.Context(), newcomer, r); err != nil {
				t.Errorf("pull of %s during the outage: %v", r.repo, err)
			}
		}
	})
}
