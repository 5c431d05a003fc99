package main

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/distribution/reference"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

const (
	// listInterval is how often the worker lists the engine's tags while the pins are unchanged.
	listInterval = time.Minute
	// listTimeout limits that call. It leaves most of a round for moving tags, which a pin change waits for.
	listTimeout = 8 * time.Second
)

// A tagList caches the names of the engine's tags, because listing them is expensive. The names may be outdated.
type tagList struct {
	names    []string
	failed   bool        // whether the last attempt failed
	pins     string      // describes the orders at the last attempt
	pending  []oci.Image // the images in the last orders whose tags were not all applied
	listedAt time.Time
}

// refresh lists the engine's tags if there are pins, and the pins have changed, a deployment has started or
// listInterval has passed. If that fails, it keeps the previous names: a single corrupt image makes Podman's list fail,
// which must not stop other work.
//
// It also keeps the names that may refer to a pin. Docker may list such a name only while a container uses it (see
// docker.listTags), but a rollback must move the tag even after that container has crashed.
func (l *tagList) refresh(ctx context.Context, engine driver, s setup, orders p2pengineapi.Orders, log *slog.Logger) {
	if len(orders.Pins) == 0 {
		*l = tagList{names: l.names}
		return
	}

	parts := []any{orders.Pins}
	var pending []oci.Image
	for _, order := range orders.Images {
		if len(order.Tags) > 0 { // warming an image that is already pinned changes only this field
			parts = append(parts, order.Image, order.Tags)
		}
		if len(order.Tags) > len(order.Applied) {
			pending = append(pending, order.Image)
		}
	}

	pins := fmt.Sprint(parts...)
	hasNewDeployment := slices.ContainsFunc(pending, func(i oci.Image) bool { return !slices.Contains(l.pending, i) })
	l.pending = pending
	if pins == l.pins && !hasNewDeployment && time.Since(l.listedAt) < listInterval {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()

	names, err := engine.listTags(ctx, orders.Pins)
	if err == nil {
		l.names = slices.DeleteFunc(l.names, func(name string) bool { return !s.isPinned(name, orders.Pins) })
	} else if !l.failed {
		log.Warn("cannot list the engine's images; some tags may not follow their pins", slog.Any("error", err))
	}

	l.names = slices.Compact(slices.Sorted(slices.Values(append(l.names, names...))))
	l.failed = err != nil
	l.pins = pins
	l.listedAt = time.Now()
}

// isPinned reports whether the engine's tag name may refer to one of the pins.
func (s setup) isPinned(name string, pins []oci.Image) bool {
	aliases := s.aliases([]string{name})
	return slices.ContainsFunc(pins, func(pin oci.Image) bool { return len(aliases[pin.ByTag()]) > 0 })
}

// A tagName is one of the names that the engine may have for a tag in the farm.
type tagName struct {
	repository string // as the engine names it
	// isAlias is false for the names from driver.names. p2pengine creates those tags, but never an alias.
	isAlias bool
	// isCertain is false if the name may belong to another farm. p2pengine reports such a tag, but never moves it.
	isCertain bool
}

// aliases groups the engine's tags by the farm's tag that they refer to. It omits the tags of other registries.
func (s setup) aliases(tags []string) map[oci.Image][]tagName {
	aliases := map[oci.Image][]tagName{}
	for _, text := range tags {
		parsed, _ := reference.ParseNormalizedNamed(text)
		named, ok := parsed.(reference.NamedTagged)
		if !ok {
			continue
		}

		repo, match := s.naming.Resolve(reference.Domain(named), reference.Path(named))
		if match != p2pengineapi.Unrelated {
			tag := oci.Image{Repository: repo, Tag: named.Tag()}
			aliases[tag] = append(aliases[tag], tagName{named.Name(), true, match == p2pengineapi.Certain})
		}
	}
	return aliases
}

// A lookalike is a tag in the engine that would refer to a pin if its unknown address belonged to the farm.
type lookalike struct {
	repository string // as the engine names it
	// hasUpstream is true if the name also specifies the pin's upstream, as in registry.lan:5000/ghcr.io/team/web.
	hasUpstream bool
}

// lookalikes returns the engine's tags that may refer to pin, although aliases omits them.
func (s setup) lookalikes(tags []string, pin oci.Image) (found []lookalike) {
	for _, text := range tags {
		if !strings.HasSuffix(text, ":"+pin.Tag) {
			continue
		}
		named, err := reference.ParseNormalizedNamed(text)
		if err != nil {
			continue
		}

		address := reference.Domain(named)
		isLocalBuild := address == "localhost" // as Podman names it
		isUpstream := slices.Contains(s.naming.Upstreams, oci.CanonicalUpstream(address))
		if _, match := s.naming.Resolve(address, reference.Path(named)); match != p2pengineapi.Unrelated {
			continue
		}

		path, hasUpstream := strings.CutPrefix(reference.Path(named), pin.Repository.Upstream+"/")
		hasPath := path == pin.Repository.Path || "library/"+path == pin.Repository.Path
		if hasPath && !isLocalBuild && !isUpstream {
			found = append(found, lookalike{named.Name(), hasUpstream})
		}
	}
	return found
}
