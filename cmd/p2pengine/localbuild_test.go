package main

import (
	"fmt"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// applied is like pin, but for a deployment that has already moved the tag.
func applied(i oci.Image) p2pengineapi.Order {
	order := pin(i)
	order.Applied = order.Tags
	return order
}

// After a deployment, the worker leaves a local build alone. Otherwise, a push would publish the old image.
func TestWorkerKeepsLocalBuild(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pinned, next, build := webImage("1"), webImage("2"), webImage("local")
		h := startHost(t, pinned)
		h.locked(func() { h.built = build })
		setTags := func(i oci.Image) {
			h.setTag(stable, i)
			h.setTag(hubAlias, i)
		}
		check := func(event string, want oci.Image) {
			t.Helper()
			h.advance(2 * listInterval)
			if h.images[stable] != want || h.images[hubAlias] != want {
				t.Fatalf("after %s, tag = %v, alias = %v; want %v", event, h.images[stable], h.images[hubAlias], want)
			}
		}

		h.setOrders(applied(pinned))
		setTags(build)
		check("a build", build)
		if got := h.report.Tags[h.orders.Pins[0].ByTag()]; got != build.Digest {
			t.Errorf("reported tag = %v; want the build", got)
		}

		h.setOrders(pin(pinned))
		check("a repeated deployment", pinned)

		h.setOrders(applied(pinned))
		setTags(next)
		check("a pull that bypassed the pin", pinned)

		h.locked(func() { delete(h.images, stable) })
		check("the tag's removal", pinned)
	})
}

// A repeated deployment moves an alias that was created after the last list, because it gets no second chance.
func TestWorkerListsAliasesForEachDeployment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pinned := webImage("1")
		h := startHost(t, pinned)
		h.setOrders(pin(pinned))
		h.setOrders(applied(pinned))

		h.setTag(hubAlias, webImage("local"))
		h.setOrders(pin(pinned))
		if h.images[hubAlias] != pinned || h.lists != 2 {
			t.Errorf("alias = %v after %d lists; want %v after 2", h.images[hubAlias], h.lists, pinned)
		}
	})
}

// The image has a digest reference in every case, as builds do on the containerd image store.
func TestDockerRecognizesPull(t *testing.T) {
	event := func(action, id string, at int) string {
		return fmt.Sprintf(`{"Action": %q, "Actor": {"ID": %q}, "timeNano": %d}`, action, id, at)
	}
	pull := event("pull", "team/web:stable", 20)
	i := image{id: "id", name: stable, repoDigests: []string{webImage("1").String()}, taggedAt: time.Unix(0, 10)}

	for events, want := range map[string]bool{
		pull:                                 true,
		event("load", "id", 15) + pull:       true,
		pull + event("load", "other id", 30): true,
		pull + event("load", "id", 30):       false,
		pull + "{":                           false,
		event("pull", "team/web:stable", 5):  false, // a later build may have caused no event
		event("pull", "team/web:v2", 20):     false,
		"":                                   false,
	} {
		d := docker{dockerAPI: serveDockerAPI(t, func(w http.ResponseWriter, _ *http.Request) {
			_, _ = fmt.Fprint(w, events)
		})}
		if got := d.wasPulled(t.Context(), i); got != want {
			t.Errorf("wasPulled after %s = %t; want %t", events, got, want)
		}
	}
}

// Podman gives a digest reference to builds too.
func TestPodmanRecognizesPreloadedImage(t *testing.T) {
	i := webImage("1")
	for other, want := range map[string]bool{
		"docker.io/team/web:pullonce-6b86b273ff34": true,
		"docker.io/pullonce-tests/web:1":           false,
	} {
		p := podman{serveDockerAPI(t, func(w http.ResponseWriter, _ *http.Request) {
			_, _ = fmt.Fprintf(w, `{"Id": "id", "RepoDigests": [%q], "RepoTags": [%q, %q]}`, i, stable, other)
		})}
		found, err := p.inspect(t.Context(), stable)
		if got := p.wasPulled(t.Context(), found); err != nil || got != want {
			t.Errorf("wasPulled for an image that is also named %s = %t, %v; want %t", other, got, err, want)
		}
	}
}
