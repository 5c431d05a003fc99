package main

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// FuzzOrders sends arbitrary instructions from the unprivileged node to p2pengine, which runs as root. It checks that
// only the requested images are pulled. Image names must also be valid, because they become paths in the engine's API.
func FuzzOrders(f *testing.F) {
	old, next := webImage("1"), webImage("2")
	for _, order := range []string{
		fmt.Sprintf(`{"image":%q,"tags":["stable"]},{"image":%q,"pull":true,"bytes":1,"tags":["next"]}`, old, next),
		fmt.Sprintf(`{"image":%q,"tags":["x/../../../containers/web"]}`, old),
		fmt.Sprintf(`{"image":%q,"pull":true}`, stable),
		`{"image":null,"pull":true}`,
	} {
		f.Add(fmt.Appendf(nil, `{"version":"1","grant":"g","images":[%s],"pins":["%s@%s"]}`, order, stable, old.Digest))
	}

	f.Fuzz(func(t *testing.T, raw []byte) {
		var orders p2pengineapi.Orders
		if json.Unmarshal(raw, &orders) != nil {
			return
		}

		synctest.Test(t, func(t *testing.T) {
			h := startHost(t, old)
			synctest.Wait()
			h.locked(func() { h.orders = orders })
			h.ordersChanged <- struct{}{}
			h.advance(pullTime + p2pengineapi.MaxWait)

			h.mu.Lock()
			defer h.mu.Unlock()
			for name, image := range h.images {
				parsed, err := oci.ParseImage(name)
				if err != nil || parsed.Repository != image.Repository || image.Digest.IsZero() {
					t.Errorf("image %v is named %q (parse error: %v); want a digest and a name in the same repository",
						image, name, err)
				}
				mayPull := func(o p2pengineapi.Order) bool { return o.Pull && o.Image == image }
				if image != old && !slices.ContainsFunc(orders.Images, mayPull) {
					t.Errorf("engine pulled %v, which the node did not request", image)
				}
			}

			report, _ := json.Marshal(h.report)
			if err := json.Unmarshal(report, new(p2pengineapi.Report)); err != nil {
				t.Errorf("Unmarshal(%s) = %v; want a valid report", report, err)
			}
		})
	})
}
