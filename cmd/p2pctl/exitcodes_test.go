package main

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// app returns a p2pctl for the first server, and its combined output.
func (d *deployment) app() (*app, *strings.Builder) {
	var out strings.Builder
	a := &app{client: d.Nodes[0].Admin(), stdout: &out, stderr: &out}
	a.withHostNames = a.hostNameReplacer(d.t.Context())
	return a, &out
}

// With --engine, exit code 0 means that every counted host has moved the tag.
func TestDeploymentReportsHostWithoutP2pengine(t *testing.T) {
	for name, c := range map[string]struct {
		hasP2pengine, isDrained, isLeftOut bool // describe the second agent
		wait                               string
		want                               error
	}{
		"healthy":             {hasP2pengine: true, wait: "100%"},
		"drained":             {hasP2pengine: true, isDrained: true, wait: "100%"},
		"drained and stopped": {isDrained: true, wait: "100%"},
		"not selected":        {isLeftOut: true, wait: "100%"},
		"missing":             {wait: "50%", want: errDegraded},
		"without waiting":     {wait: "0%", want: errDegraded},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				// The server has no engine.
				d := &deployment{Farm: testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2}), t: t}
				engines := []*testfarm.ScriptedP2pengine{testfarm.AttachP2pengine(t, d.Farm, d.Nodes[1])}
				if c.hasP2pengine {
					engines = append(engines, testfarm.AttachP2pengine(t, d.Farm, d.Nodes[2]))
				}
				if c.isDrained {
					a, _ := d.app()
					testfarm.NoError(t, a.drainNode(t.Context(), d.Nodes[2].ID(), true))
				}

				o := warmOptions{hosts: "all", wait: c.wait, pin: true, engine: true, timeout: time.Minute}
				if c.isLeftOut {
					o.hosts = d.Nodes[1].ID()
				}
				check := func(command string, out fmt.Stringer, err error) {
					t.Helper()
					hasAdvice := strings.Contains(out.String(), "warning: "+d.Nodes[2].Name()+": p2pengine is not")
					if !errors.Is(err, c.want) || hasAdvice != (c.want != nil) {
						t.Errorf("%s = %v; want %v. Output:\n%s", command, err, c.want, out)
					}
				}

				for seed := range uint64(2) {
					next := testfarm.WebImageRef(d.publish(seed+1, v1.Platform{}))
					for _, e := range engines {
						e.Set(next, p2pengineapi.ImageState{Present: true})
					}
					a, out := d.app()
					check("warm", out, a.warm(t.Context(), []string{webStable}, o))
				}

				a, out := d.app()
				unpinned := o
				unpinned.pin = false
				check("warm without --pin", out, a.warm(t.Context(), []string{webStable}, unpinned))

				a, out = d.app()
				o.engine = false
				check("rollback", out, a.rollBack(t.Context(), webStable, o, func(string) bool { return false }))

				a, out = d.app()
				q := imageapi.Request{Images: []string{webStable}}
				if err := a.showImageCommand(t.Context(), imageapi.SetPin, q, a.pinnedText); err != nil {
					t.Errorf("pin = %v; want success, because it promises nothing about engines. Output:\n%s", err, out)
				}
			})
		})
	}
}

// Removing a digest from the wrong repository fails.
func TestRemoveRejectsWrongRepository(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		d := newDeployment(t)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), d.Nodes[1], web, "stable"))
		hosted := testfarm.HostedAt(t, d.Nodes[0], "team/app").PushSmallImage(17501, "stable")
		remove := func(name string, digest fmt.Stringer) error {
			a, _ := d.app()
			q := imageapi.Request{Images: []string{name + "@" + digest.String()}}
			return a.showImageCommand(t.Context(), imageapi.Remove, q, removedText)
		}

		for _, tag := range []string{"", ":stable"} {
			if err := remove("team/wbe"+tag, d.v1.Digest); !strings.Contains(fmt.Sprint(err), "docker.io/team/web") {
				t.Errorf("image rm team/wbe%s = %v; want an error that names the repository", tag, err)
			}
			if err := remove("team/app"+tag, hosted.Digest); !strings.Contains(fmt.Sprint(err), "farm.internal/") {
				t.Errorf("image rm team/app%s = %v; want an error that names the hosted repository", tag, err)
			}
		}

		// The platforms of an index are not listed as images of their own.
		platform := d.publish(7, v1.Platform{OS: "linux", Architecture: "amd64"})
		index, err := images.Index(platform, d.publish(8, v1.Platform{OS: "linux", Architecture: "arm64"}))
		testfarm.NoError(t, errors.Join(err, index.AddTo(d.Hub, web, "multi")))
		testfarm.NoError(t, testfarm.PullImage(t.Context(), d.Nodes[1], web, "multi"))
		if err := remove("team/wbe", platform.Digest); !strings.Contains(fmt.Sprint(err), "another repository") {
			t.Errorf("image rm team/wbe of a platform = %v; want an error about the repository", err)
		}
		testfarm.NoError(t, remove(web, platform.Digest))

		// The digest is also in a second repository, whose copy only an agent has.
		testfarm.NoError(t, d.v1.AddTo(d.Hub, "team/copy", "1"))
		testfarm.NoError(t, testfarm.PullImage(t.Context(), d.Nodes[2], "team/copy", "1"))
		testfarm.NoError(t, errors.Join(remove(web, d.v1.Digest), remove("team/copy", d.v1.Digest)))
	})
}

// A tag may already point to the repaired image, whether or not it is pinned, and whatever the farm has cached.
func TestBlockRequiresDigest(t *testing.T) {
	for name, c := range map[string]struct{ isPulledDirectly, isPinned bool }{
		"cached":          {},
		"pulled directly": {isPulledDirectly: true},
		"pinned":          {isPinned: true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				d := newDeployment(t)
				bad := d.v1
				if c.isPulledDirectly {
					bad = d.publish(3, v1.Platform{})
					_, err := d.command(imageapi.Remove, imageapi.Request{})
					testfarm.NoError(t, err)
				} else {
					testfarm.NoError(t, testfarm.PullImage(t.Context(), d.Nodes[1], web, "stable"))
				}

				fixed := d.publish(2, v1.Platform{})
				time.Sleep(time.Minute)
				testfarm.NoError(t, testfarm.PullImage(t.Context(), d.Nodes[1], web, "stable"))
				if c.isPinned {
					_, err := d.command(imageapi.SetPin, imageapi.Request{})
					testfarm.NoError(t, err)
				}

				a, _ := d.app()
				block := func(name string) error {
					return a.block(t.Context(), imageapi.Request{Images: []string{name}, Reason: "backdoor"}, "")
				}
				status := func(digest fmt.Stringer) int {
					path := web + "/manifests/" + digest.String()
					return testfarm.StatusOf(t, d.Nodes[1], http.MethodGet, path, testfarm.AcceptAll...)
				}

				if err := block(webStable); !strings.Contains(fmt.Sprint(err), "nothing was blocked") {
					t.Errorf("block by tag = %v; want a refusal", err)
				}
				testfarm.NoError(t, block(webStable+"@"+bad.Digest.String()))
				if got, other := status(bad.Digest), status(fixed.Digest); got != http.StatusForbidden || other == got {
					t.Errorf("the malicious image gets %d, and the repaired one %d; want 403 and 200", got, other)
				}
			})
		})
	}
}

// After a rollback, the registry's tag still points to the faulty version, and a retried job must not deploy it again.
func TestWarmRejectsRolledBackVersionByTag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		d := newDeployment(t)
		o := warmOptions{hosts: "all", wait: "100%", pin: true, timeout: time.Minute}
		a, _ := d.app()
		warm := func(name string) error { return a.warm(t.Context(), []string{name}, o) }
		rollBack := func() {
			t.Helper()
			testfarm.NoError(t, a.rollBack(t.Context(), webStable, o, func(string) bool { return false }))
		}
		wantPin := func(step string, want *images.Image) {
			t.Helper()
			r, err := d.command(imageapi.History, imageapi.Request{})
			if err != nil || len(r.Pins) != 1 || r.Pins[0].Name.Digest.String() != want.Digest.String() {
				t.Fatalf("pins after %s = %v, %v; want %s", step, r.Pins, err, want.Digest)
			}
		}

		testfarm.NoError(t, warm(webStable))
		faulty := d.publish(2, v1.Platform{})
		byDigest := webStable + "@" + faulty.Digest.String()
		testfarm.NoError(t, warm(webStable))
		rollBack()

		testfarm.NoError(t, warm(webStable+"@"+d.v1.Digest.String())) // renewing the pin keeps its record
		if err := warm(webStable); !strings.Contains(fmt.Sprint(err), faulty.Digest.String()[7:19]) {
			t.Errorf("warm by tag after a rollback = %v; want an error that contains the faulty digest", err)
		}
		wantPin("the retried deployment", d.v1)

		testfarm.NoError(t, warm(byDigest))
		testfarm.NoError(t, warm(webStable))
		wantPin("a deployment by digest", faulty)

		// A deliberate deployment of an older version is not a rollback.
		testfarm.NoError(t, warm(webStable+"@"+d.v1.Digest.String()))
		testfarm.NoError(t, warm(webStable))
		wantPin("a return from an older version", faulty)

		rollBack()
		fixed := d.publish(3, v1.Platform{})
		testfarm.NoError(t, warm(webStable))
		wantPin("a new version", fixed)

		// The record ends with the pin.
		rollBack()
		_, err := d.command(imageapi.Unpin, imageapi.Request{})
		testfarm.NoError(t, errors.Join(err, warm(webStable+"@"+d.v1.Digest.String()), warm(webStable)))
		wantPin("an unpin", fixed)
	})
}
