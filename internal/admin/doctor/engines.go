package doctor

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
)

// ExistingMirrorGuide is the URL of the instructions for Kubernetes nodes that already have a mirror. Pods link to it
// instead of suggesting a url setting, because the mirror may be another peer-to-peer cache, such as Spegel.
const ExistingMirrorGuide = health.DocsURL + "/kubernetes.md#keep-an-existing-mirror"

const registriesGuide = health.DocsURL + "/kubernetes.md#registries"

// checkEngines checks each engine and its registries. If at least one engine uses the mirror, setup failures are
// downgraded to warnings, because the host may not need the other engines.
func checkEngines(ctx context.Context, engines []engineconfig.Engine, node engineconfig.Mirror) (results []Result) {
	if len(engines) == 0 {
		return []Result{explainNoEngine(os.DirFS("/"))}
	}

	anyUsesMirror := false
	for _, e := range engines {
		all := node
		unreadable := e.Unreadable(node)
		for _, registry := range unreadable {
			all = all.Skip(registry)
		}
		if len(unreadable) > 0 {
			results = append(results, unreadableNotice(e, unreadable))
		}
		if overridden, ok := errors.AsType[*engineconfig.ManualSetupError](e.CheckOverrides()); ok {
			results = append(results, Result{e.Name, Warning, overridden.Cause, overridden.Fix})
		}

		unreachable, err := e.CheckUpstreams(ctx, all, false)
		m := all.Without(unreachable)
		for _, x := range e.ExistingMirrors(ctx, all, unreachable, false) {
			results = append(results, existingMirrorWarning(e, x))
			if x.BlocksSetup && !slices.Contains(all.Upstreams, x.Registry) {
				m = m.Skip(x.Registry) // p2pctl setup skips this registry, so do not report it as outdated
			}
		}

		var routes []engineconfig.Route
		if err == nil {
			routes, err = e.Routes(ctx, m)
		}
		var inUse []string
		if err == nil {
			inUse, err = e.ImageRegistries(ctx)
		}

		if manual, ok := errors.AsType[*engineconfig.ManualSetupError](err); ok {
			results = append(results, Result{e.Name, Failed, manual.Cause, manual.Fix})
			continue
		}
		if err != nil {
			const hint = "start the engine, and run p2pctl doctor as root; use --engines to check other engines"
			results = append(results, Result{e.Name, Warning, err.Error(), hint})
			continue
		}

		anyUsesMirror = anyUsesMirror || m.Verify(routes) == nil
		if r := checkSetup(e.Name, m, routes); r.Level != OK || len(unreadable) == 0 {
			results = append(results, r)
		}
		if exposed, ok := errors.AsType[*engineconfig.ManualSetupError](e.CheckHubVerification(ctx, m)); ok {
			results = append(results, Result{e.Name, Warning, exposed.Cause, exposed.Fix})
		}
		if outdated, ok := errors.AsType[*engineconfig.ManualSetupError](e.CheckDockerVerification(ctx, m)); ok {
			results = append(results, Result{e.Name, Warning, outdated.Cause, outdated.Fix})
		}
		results = append(results, checkOwnNames(ctx, e, m)...)
		results = append(results, checkVersion(ctx, e)...)

		if e.Name == "docker" && engineconfig.UsesProxy() {
			results = append(results, checkProxy(ctx, e, m))
		} else if e.Name == "docker" && e.ProxiesHostedNames(ctx, m) {
			results = append(results, Result{
				m.HostedPrefix, Notice, "docker sends requests for this registry to its HTTP proxy",
				"add " + m.HostedPrefix + " to Docker's NO_PROXY",
			})
		}

		results = append(results, checkRegistries(e.Name, all, routes, inUse)...)
		results = append(results, checkUnreachable(e, all, unreachable)...)
	}

	for i, r := range results {
		if anyUsesMirror && r.Level == Failed && r.Check != proxyCheck && r.Check != farmCheck {
			results[i].Level = Warning
		}
	}
	return results
}

func unreadableNotice(e engineconfig.Engine, registries []string) Result {
	return Result{
		e.Name, Notice,
		"cannot read all of its settings, so these registries were not checked: " + strings.Join(registries, ", "),
		"to check a registry, pull one of its images on the host, then run p2pctl pulls here",
	}
}

// explainNoEngine returns the result for a system without an engine. Docker and Podman create a marker file in the root
// file system of each container, where the host's engine is not visible.
func explainNoEngine(root fs.FS) Result {
	for _, marker := range []string{".dockerenv", "run/.containerenv"} {
		if _, err := fs.Stat(root, marker); err == nil {
			return Result{
				noEngine, Notice, "cannot see the host's container engine from a container",
				"to check that the engine uses the mirror, pull an image on the host, then run p2pctl pulls here",
			}
		}
	}

	return Result{
		noEngine, Warning, "no container engine is installed",
		"install a container engine, then run sudo p2pctl setup ENGINE",
	}
}

const proxyCheck, farmCheck = "proxy", "farm"

// checkUnreachable returns a result for each upstream that the farm cannot reach. For a built-in upstream, the result
// is only a notice, unless the engine already pulls from that upstream through the node or has outdated settings for
// it. Built-in upstreams that need the same fix share a result.
func checkUnreachable(
	e engineconfig.Engine, m engineconfig.Mirror, unreachable []engineconfig.UnreachableUpstream,
) (results []Result) {
	var required, optional []engineconfig.UnreachableUpstream
	for _, u := range unreachable {
		if u.Fix == "" || slices.Contains(m.Upstreams, u.Registry) {
			required = append(required, u)
		} else {
			u.Cause = "" // not shown if there is a fix
			optional = append(optional, u)
		}
	}
	optional = engineconfig.MergeBuiltin(optional, m.Upstreams,
		func(u *engineconfig.UnreachableUpstream) *string { return &u.Registry })

	engine := e.Name
	for _, u := range slices.Concat(required, optional) {
		r := Result{farmCheck, Warning, u.Cause, "see p2pctl status, and run p2pctl doctor on a server"}
		if u.Fix != "" {
			r.Level = Failed
			r.Text = engine + " can reach " + u.Registry + ", but the farm cannot"
			r.Hint = "on all hosts, " + u.Fix + "; then restart p2pd, and run p2pctl setup " + engine
			if e.IsHostsDir {
				r.Hint = "configure the registry in the chart's values; see " + registriesGuide
			}
		}

		if u.NeedsSetup {
			r.Text = "the farm cannot reach " + u.Registry + ", and " + engine +
				"'s registry settings are out of date"
			r.Hint = "run sudo p2pctl setup " + engine + " again now; " + r.Hint
		}
		if !slices.Contains(m.Upstreams, u.Registry) && !u.IsMirrored && !u.NeedsSetup {
			r.Level = Notice
		}

		results = append(results, r)
	}
	return results
}

func existingMirrorWarning(e engineconfig.Engine, x engineconfig.ExistingMirror) Result {
	text := "the farm does not use the existing mirror " + x.URL + " for " + x.Registry
	if x.BlocksSetup && x.Registry == oci.DockerHubHost { // the engine keeps its mirror, and docker.io is unaffected
		return Result{e.Name, Notice, text, "to cache these images, use docker.io in their names"}
	}
	if e.IsHostsDir {
		return Result{e.Name, Warning, text, "see " + ExistingMirrorGuide}
	}

	return Result{
		e.Name, Warning, text,
		fmt.Sprintf("on all hosts, add %s under 'upstreams' in p2pd.yaml to use the mirror, or %s to bypass it, "+
			"then restart p2pd; the URL that you configure will receive "+
			"both your users' credentials and the farm's credentials; "+
			`if the mirror requires a password, see "Hosts with an existing mirror" in engines.md`,
			x.KeepSetting(), x.BypassSetting()),
	}
}

func checkProxy(ctx context.Context, docker engineconfig.Engine, m engineconfig.Mirror) Result {
	if err := docker.CheckProxy(ctx, m); err != nil {
		return Result{proxyCheck, Failed, err.Error(), "run sudo p2pctl setup docker --proxy"}
	}
	return Result{proxyCheck, OK, "docker pulls through the proxy", ""}
}

// checkSetup checks that an engine uses the mirror and that its settings are up to date.
func checkSetup(engine string, m engineconfig.Mirror, routes []engineconfig.Route) Result {
	hint := "run sudo p2pctl setup " + engine
	if err := m.Verify(routes); err != nil {
		return Result{engine, Failed, err.Error(), hint}
	}

	var outdated []string
	for _, r := range routes {
		if r.NeedsSetup {
			outdated = append(outdated, r.Registry)
		}
	}
	if len(outdated) > 0 {
		return Result{engine, Warning, "its settings are out of date for " + strings.Join(outdated, ", "), hint}
	}

	return Result{engine, OK, "uses the mirror at " + m.Address, ""}
}

// checkRegistries reports whether the engine's pulls from each registry go through the farm. It also reports registries
// that are in use but not mirrored.
//
// A registry that bypasses the farm causes a warning if the engine has images from it, or if it is an explicitly
// configured upstream other than Docker Hub. Otherwise it causes a notice. An alias causes a warning only if it appears
// in the engine's image names, because clients normally pull aliased images directly from the node's address. Podman
// and CRI-O get only a notice about private images, because no setting makes them send credentials to a mirror.
func checkRegistries(
	engine string, m engineconfig.Mirror, routes []engineconfig.Route, inUse []string,
) (results []Result) {
	report := func(level Level, routes []engineconfig.Route) {
		for _, r := range routes {
			results = append(results, Result{engine, level, r.Registry + ": " + r.Summary(), ""})
		}
	}

	var working, notices, warnings []engineconfig.Route
	for _, r := range routes {
		isListed := slices.Contains(m.Upstreams, r.Registry) && r.Registry != oci.DockerHub
		isBypassed := r.Coverage == engineconfig.BypassesFarm && slices.Contains(inUse, r.Registry)
		needsNoRoute := m.Aliases[r.Registry] != "" && !slices.Contains(inUse, r.Registry)
		isBestPossible := r.Coverage == engineconfig.PublicOnly && (engine == "podman" || engine == "crio")
		switch {
		case r.Coverage == engineconfig.ThroughFarm:
			working = append(working, r)
		case needsNoRoute:
			hint := pullAdvice(m, r.Registry)
			results = append(results, Result{engine, Notice, r.Registry + ": " + r.Summary(), hint})
		case (isListed && !isBestPossible) || isBypassed:
			warnings = append(warnings, r)
		default:
			notices = append(notices, r)
		}
	}

	report(OK, engineconfig.MergeRoutes(working, m.Upstreams))
	report(Warning, warnings)
	report(Notice, engineconfig.MergeRoutes(notices, m.Upstreams))

	for _, registry := range m.Unmirrored(inUse) {
		results = append(results, Result{
			engine, Notice, registry + ": not mirrored, but the engine has images from this registry",
			UnmirroredHint(engine, m, registry),
		})
	}
	return results
}

// UnmirroredHint explains how to pull a registry's images, including private images, through the farm. Any user who can
// pull an image can make the engine list a malicious registry, so the command for adding a registry has a placeholder
// instead of the name.
func UnmirroredHint(engine string, m engineconfig.Mirror, registry string) string {
	if oci.SameRegistry(registry, oci.DockerHub) {
		return "this is another name for Docker Hub; use docker.io in image names instead"
	}
	for _, name := range m.Upstreams {
		if m.Aliases[name] == registry {
			return pullAdvice(m, name)
		}
	}

	const format = "to cache images from a registry that you trust, run sudo p2pctl setup %s --registry HOST on all " +
		"hosts, starting with the servers; for %s, see /usr/share/doc/pullonce/own-images.md"
	switch engine {
	case "docker":
		return fmt.Sprintf(format, "docker --proxy", "a private CA or an insecure registry")
	case "containerd":
		return fmt.Sprintf(format, engine, "a private CA or an insecure registry")
	}
	return fmt.Sprintf(format, engine, "private images, which need a further step with "+engine)
}

func pullAdvice(m engineconfig.Mirror, alias string) string {
	return "to download from this registry through the farm, pull its images as " +
		m.LocalAddress() + "/" + alias + "/IMAGE"
}
