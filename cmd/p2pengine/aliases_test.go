package main

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"path"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

const hubAlias = "127.0.0.1:5000/team/web:stable"

func naming(defaultUpstream string, listen ...string) p2pengineapi.Naming {
	return p2pengineapi.NewNaming(oci.Names{
		Default:      defaultUpstream,
		Upstreams:    []string{oci.DockerHub, "ghcr.io", "own.example", "mirror.lan:5000", "farm.internal:7000"},
		HostedPrefix: oci.DefaultHostedPrefix,
	}, listen)
}

// pin orders the tag "stable" to point to i.
func pin(i oci.Image) p2pengineapi.Order {
	return p2pengineapi.Order{Image: i, Pull: true, Tags: []string{"stable"}}
}

func (h *host) setTag(name string, i oci.Image) { h.locked(func() { h.images[name] = i }) }

// A nameCase is a repository name in an engine, and the farm's repository that it refers to.
type nameCase struct {
	name, repository string
	moves            bool
}

// checkNames pins the tag "stable" in each of several similar repositories in turn. A name must follow only the pin of
// its own repository, and only if it may be moved. Otherwise, it must be reported as outdated.
func checkNames(t *testing.T, n p2pengineapi.Naming, cases []nameCase) {
	t.Helper()
	repositories := []string{
		"docker.io/team/app", "docker.io/library/nginx", "ghcr.io/team/app", "ghcr.io/nginx", "ghcr.io/app",
		"own.example/team/app", "farm.internal/team/app", "farm.internal/nginx", "farm.internal/ghcr.io/app",
	}
	for _, repository := range repositories {
		synctest.Test(t, func(t *testing.T) {
			old := webImage("1")
			next, _ := oci.ParseImage(repository + "@" + webImage("2").Digest.String())
			h := startHost(t, next)
			h.locked(func() { h.naming = n })
			for _, c := range cases {
				h.setTag(c.name+":stable", old)
				h.setTag(c.name+":other", old)
			}
			h.setOrders(pin(next))

			patterns := slices.Collect(maps.Keys(aliasPatterns(h.orders.Pins)))
			for _, c := range cases {
				name := c.name + ":stable"
				isPinned := c.repository == repository
				moved := h.images[name] == next
				reported := h.report.TagNames[name].Digest == old.Digest
				if moved != (isPinned && c.moves) || reported != (isPinned && !c.moves) {
					t.Errorf("pin of %s: %s moved = %t, reported = %t; want %t, %t",
						repository, name, moved, reported, isPinned && c.moves, isPinned && !c.moves)
				}
				if h.images[c.name+":other"] != old {
					t.Errorf("pin of %s moved the unpinned tag of %s", repository, c.name)
				}

				matches := func(pattern string) bool { ok, _ := path.Match(pattern, name); return ok }
				if isPinned && !slices.ContainsFunc(patterns, matches) {
					t.Errorf("Docker filters %q do not match %s", patterns, name)
				}
			}
		})
	}

	d := webImage("1").Digest.String()
	for _, c := range cases {
		got := setup{naming: n}.farmName(c.name + ":stable@" + d).String()
		if c.repository != "" && got != c.repository+"@"+d {
			t.Errorf("containers of %s are reported as %s; want %s@%s", c.name, got, c.repository, d)
		}
	}
}

func TestAliasesInGuides(t *testing.T) {
	n := naming(oci.DockerHub, "127.0.0.1:5000", "127.0.0.2:5001", "10.0.0.1:5443", "127.0.0.1:80")
	checkNames(t, n, []nameCase{
		{"docker.io/team/app", "docker.io/team/app", true},
		{"registry-1.docker.io/team/app", "docker.io/team/app", true},
		{"registry.hub.docker.com/library/nginx", "docker.io/library/nginx", true},
		{"ghcr.io/team/app", "ghcr.io/team/app", true},
		{"farm.internal/team/app", "farm.internal/team/app", true},
		{"localhost:5000/farm.internal/team/app", "farm.internal/team/app", true},
		{"localhost:5000/ghcr.io/team/app", "ghcr.io/team/app", true},
		{"localhost:5000/nginx", "docker.io/library/nginx", true},
		{"127.0.0.1:5000/library/nginx", "docker.io/library/nginx", true},
		{"127.0.0.1:5000/docker.io/nginx", "docker.io/library/nginx", true},
		{"127.0.0.1:5000/docker.io/library/nginx", "docker.io/library/nginx", true},
		{"127.0.0.1:5000/docker.io/team/app", "docker.io/team/app", true},
		{"127.0.0.1:5000/team/app", "docker.io/team/app", true},
		{"127.0.0.1:5000/ghcr.io/team/app", "ghcr.io/team/app", true},
		{"127.0.0.1:5000/own.example/team/app", "own.example/team/app", true},
		{"127.0.0.2:5001/library/nginx", "docker.io/library/nginx", true},
		{"[::1]:5000/farm.internal/team/app", "farm.internal/team/app", true},
		{"10.0.0.1:5443/farm.internal/team/app", "farm.internal/team/app", true},
		{"farm.internal:5000/team/app", "farm.internal/team/app", true},
		{"farm.internal:5443/team/app", "farm.internal/team/app", true},
		{"farm.internal:5000/farm.internal/team/app", "farm.internal/team/app", true},
		{"farm.internal:5000/nginx", "farm.internal/nginx", true},
		{"farm.internal:5000/ghcr.io/app", "ghcr.io/app", true},

		// These names may belong to another farm.
		{"registry.lan:5000/farm.internal/team/app", "farm.internal/team/app", false},
		{"172.17.0.1:5020/farm.internal/team/app", "farm.internal/team/app", false},
		{"[fd00::1]:5000/farm.internal/team/app", "farm.internal/team/app", false},
		{"farm.internal:6000/team/app", "farm.internal/team/app", false},
		{"localhost:5001/farm.internal/team/app", "farm.internal/team/app", false},
		{"127.0.0.2:5000/farm.internal/team/app", "farm.internal/team/app", false},

		// These names belong to other registries, or to local builds.
		{name: "registry.lan:5000/team/app"},
		{name: "farm.internal.example:5000/team/app"},
		{name: "localhost:6000/team/app"},
		{name: "localhost:5443/team/app"},
		{name: "localhost/team/app"},
		{name: "127.0.0.1/team/app"},
		{name: "127.0.0.1:5000/unknown.example/team/app"},
		{name: "quay.io/team/app"},
		{name: "other/nginx"},

		// These names begin with a configured upstream.
		{name: "mirror.lan:5000/farm.internal/team/app"},
		{name: "farm.internal:7000/team/app"},
		{name: "ghcr.io/farm.internal/team/app"},
		{name: "registry-1.docker.io/ghcr.io/app"},
	})
}

// A tag with an unknown address is never moved. It is reported if its name or its digest links it to the farm's tag.
func TestAliasesWithUnknownAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := webImage("1")
		next := webImage("2")
		unknown := webImage("3")
		cases := []struct {
			name       string
			has        oci.Image
			isReported bool
		}{
			{"registry.lan:5000/team/web:stable", old, true},
			{"registry.lan/team/web:stable", old, true},
			{"172.17.0.1:5020/docker.io/team/web:stable", unknown, true},
			{"other.lan:5000/team/web:stable", unknown, false},
			{"registry.lan:5000/team/web:other", old, false},
			{"registry.lan:5000/ghcr.io/team/web:stable", old, false},
			{"localhost/team/web:stable", old, false},
			{"ghcr.io/team/web:stable", old, false},
		}
		h := startHost(t, next)
		h.locked(func() { h.naming = naming(oci.DockerHub, "127.0.0.1:5000") })
		for _, c := range cases {
			h.setTag(c.name, c.has)
		}

		h.setOrders(pin(next))
		h.locked(func() { h.orders.Earlier = map[oci.Image][]oci.Digest{h.orders.Pins[0].ByTag(): {old.Digest}} })
		h.advance(time.Minute)

		for _, c := range cases {
			if _, isReported := h.report.TagNames[c.name]; isReported != c.isReported || h.images[c.name] != c.has {
				t.Errorf("%s is at %s, reported = %t; want %s, %t",
					c.name, h.images[c.name], isReported, c.has, c.isReported)
			}
		}
	})
}

func TestAliasesWithUnspecifiedAddress(t *testing.T) {
	checkNames(t, naming(oci.DockerHub, "0.0.0.0:5000"), []nameCase{
		{"127.0.0.9:5000/team/app", "docker.io/team/app", true},
		{"[::1]:5000/team/app", "docker.io/team/app", true},
		{"localhost:5000/team/app", "docker.io/team/app", true},
		{"10.0.0.1:5000/farm.internal/team/app", "farm.internal/team/app", false},
		{name: "10.0.0.1:5000/team/app"},
		{name: "127.0.0.1:5001/team/app"},
		{name: "127.0.0.1:05000/team/app"},
	})
}

func TestAliasesWithOtherDefaultUpstream(t *testing.T) {
	checkNames(t, naming("ghcr.io", "127.0.0.1:5000"), []nameCase{
		{"127.0.0.1:5000/team/app", "ghcr.io/team/app", true},
		{"127.0.0.1:5000/nginx", "ghcr.io/nginx", true},
		{"127.0.0.1:5000/docker.io/team/app", "docker.io/team/app", true},
		{"registry-1.docker.io/team/app", "docker.io/team/app", true},
	})
}

// Without the node's naming rules, p2pengine cannot tell which repository an alias refers to.
func TestAliasesStayWithoutNaming(t *testing.T) {
	checkNames(t, p2pengineapi.Naming{}, []nameCase{
		{"ghcr.io/team/app", "ghcr.io/team/app", true},
		{name: "127.0.0.1:5000/team/app"},
		{name: "farm.internal:5000/team/app"},
	})
}

func TestAliasIsNotRecreated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startHost(t, webImage("2"))
		h.setTag(hubAlias, webImage("1"))
		h.setOrders(pin(webImage("2")))

		h.locked(func() { delete(h.images, hubAlias) })
		h.advance(2 * listInterval)
		if _, exists := h.images[hubAlias]; exists {
			t.Error("worker recreated an alias that was removed")
		}
	})
}

// Docker 26 may list an alias only while a container uses it. A rollback must move it even if that container crashed.
func TestAliasMovesAfterEngineHidesIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		good, faulty := webImage("1"), webImage("2")
		h := startHost(t, good, faulty)
		h.setTag(hubAlias, good)
		h.setOrders(pin(faulty))

		h.locked(func() { h.hidden = hubAlias })
		h.advance(2 * listInterval)
		h.setOrders(pin(good))
		if h.images[hubAlias] != good {
			t.Errorf("alias = %v after the rollback; want %v", h.images[hubAlias], good)
		}
	})
}

// A build host can create and delete any number of tags that resemble a pinned tag.
func TestTagListForgetsTagsThatAreNotPinned(t *testing.T) {
	pinned := webImage("1")
	pinned.Tag = "stable"
	orders := p2pengineapi.Orders{Pins: []oci.Image{pinned}}
	s := setup{naming: naming(oci.DockerHub, "127.0.0.1:5000")}
	l := tagList{names: []string{hubAlias, "127.0.0.1:5000/team/web:1", "other.example/review-1/web:stable"}}

	l.refresh(t.Context(), &host{}, s, orders, slog.New(slog.DiscardHandler))
	if want := []string{hubAlias}; !slices.Equal(l.names, want) {
		t.Errorf("names after an empty list = %q; want %q", l.names, want)
	}
}

func TestAliasesAreListedWhenPinsChangeAndEveryMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first, second := webImage("1"), webImage("2")
		h := startHost(t, first, second)
		h.setOrders(pin(first))
		h.setTag(hubAlias, first)
		h.setOrders(pin(second))
		if h.images[hubAlias] != second {
			t.Errorf("alias = %v after the pin changed; want %v", h.images[hubAlias], second)
		}

		const later = "localhost:5000/team/web:stable"
		h.setTag(later, first)
		h.advance(10 * time.Minute)
		if h.images[later] != second || h.lists != 12 {
			t.Errorf("new alias = %v after %d lists; want %v after 12", h.images[later], h.lists, second)
		}

		h.setOrders(p2pengineapi.Order{Image: second})
		h.advance(time.Hour)
		if h.lists != 12 {
			t.Errorf("worker listed the tags %d times without pins; want 0", h.lists-12)
		}
	})
}

func TestWorkerContinuesWhenListFails(t *testing.T) {
	for name, onList := range map[string]func(context.Context) error{
		"error":   func(context.Context) error { return errors.New("corrupt image") },
		"timeout": func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				old, next := webImage("1"), webImage("2")
				h := startHost(t, old)
				h.setTag(hubAlias, old)
				h.setOrders(pin(old))

				h.locked(func() { h.onList = onList })
				h.setOrders(pin(next))
				h.advance(p2pengineapi.MaxWait - time.Second)
				if r := h.report; r.Version != h.orders.Version || r.Error != "" || !r.NoTagList {
					t.Errorf("report = %+v; want a current report with NoTagList and no error", r)
				}

				h.advance(pullTime + listInterval)
				if h.images[stable] != next || h.images[hubAlias] != next {
					t.Errorf("tag = %v, known alias = %v; want %v", h.images[stable], h.images[hubAlias], next)
				}

				h.locked(func() { h.onList = nil })
				h.advance(2 * listInterval)
				if h.report.NoTagList {
					t.Error("NoTagList is still set after the engine recovered")
				}
			})
		})
	}
}

// Report.Tags has room for only one digest per tag, so an outdated alias must not hide a name with a blocked digest.
func TestReportIncludesEveryNameOfTag(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old, blocked := webImage("1"), webImage("2")
		h := startHost(t)
		h.setTag(stable, blocked)
		h.setTag(hubAlias, old)

		tag := oci.Image{Repository: old.Repository, Tag: "stable"}
		h.locked(func() {
			h.orders = p2pengineapi.Orders{Version: "1", Pins: []oci.Image{tag.At(blocked.Digest)}, Naming: h.naming}
		})
		h.advance(p2pengineapi.MaxWait)

		want := map[string]oci.Image{stable: tag.At(blocked.Digest), hubAlias: tag.At(old.Digest)}
		if !maps.Equal(h.report.TagNames, want) || h.images[hubAlias] != old {
			t.Errorf("TagNames = %v, alias = %v; want %v and no change", h.report.TagNames, h.images[hubAlias], want)
		}
	})
}

func TestReportCountsContainersOfAliases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		want, _ := oci.ParseImage("farm.internal/team/app@" + webImage("1").Digest.String())
		h := startHost(t)
		h.setTag("id", want)
		names := strings.Fields("farm.internal:5000 [::1]:5000/farm.internal registry.lan:5000/farm.internal")
		for _, prefix := range names {
			h.locked(func() { h.running = append(h.running, container{"id", prefix + "/team/app:stable"}) })
		}

		h.setOrders()
		if got := h.report.Running; len(got) != 1 || got[want] != len(names) {
			t.Errorf("running = %v; want %d containers of %v", got, len(names), want)
		}
	})
}

// Before version 27.2.1, Docker's containerd image store does not list an image that lacks a compressed layer.
func TestDockerListsTagsOfRunningContainers(t *testing.T) {
	responses := map[string]string{
		"/images/json":       `[{"RepoTags": ["localhost:5000/listed:1"]}]`,
		"/containers/json":   `[{"Id": "a"}, {"Id": "b"}, {"Id": "c"}]`,
		"/containers/a/json": `{"Config": {"Image": "farm.internal:5000/team/web:stable"}}`,
		"/containers/b/json": `{"Config": {"Image": "farm.internal:5000/team/web"}}`,
		"/containers/c/json": `{"Config": {"Image": "` + strings.Repeat("a", 64) + `"}}`,
	}
	d := docker{dockerAPI: serveDockerAPI(t, func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, responses[r.URL.Path])
	})}

	got, err := d.listTags(t.Context(), nil)
	want := []string{
		"localhost:5000/listed:1", "farm.internal:5000/team/web:stable", "farm.internal:5000/team/web:latest",
	}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("listTags = %q, %v; want %q", got, err, want)
	}

	responses["/containers/json"] = "invalid"
	if got, err := d.listTags(t.Context(), nil); err == nil || !slices.Equal(got, want[:1]) {
		t.Errorf("listTags without a container list = %q, %v; want %q and an error", got, err, want[:1])
	}
}
