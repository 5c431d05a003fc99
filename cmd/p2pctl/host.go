package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/doctor"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
)

func engineNames() (names []string) {
	for _, e := range engineconfig.Engines() {
		names = append(names, e.Name)
	}
	return names
}

const setupHelp = `p2pctl setup configures a container engine to use this host's node as its first mirror,
preserves all other settings, and reloads the engine. It then tests each mirrored registry
and reports which pulls use the farm. If a test pull does not reach the node, setup restores
the original files. It also tests the node's own addresses, such as localhost:5000, and
fails if the engine cannot pull from them. Run it as root. The command is safe to repeat. A
timer applies your later blocks, mirrors and certificates to the files that setup wrote. Run
setup again after you upgrade Docker, or when p2pctl status asks for it.

--hosted also lets the engine push and pull hosted images. Without an engine, it sets up all
installed engines. Except for containerd, it adds farm.internal to /etc/hosts.

--registry HOST first adds a registry to "upstreams" in p2pd.yaml and restarts p2pd. If the
Docker proxy is enabled, setup updates it too. Without an engine, setup changes only the
node. Run the command on every host, starting with the servers. Add only registries that you
trust, because an upstream can read private images that the farm has cached from others.

If the engine has an existing mirror that the farm would bypass, setup skips that registry
and stops with an error. It prints two alternative "url" settings for p2pd.yaml: one that
keeps the existing mirror, and one that bypasses it. Likewise, if the node lacks a proxy,
mirror or CA certificate that it needs to reach a registry, setup skips the registry, prints
the missing setting, and fails. However, setup does not fail if it skips only built-in
upstreams (the registries that are mirrored by default).

setup restarts containerd if its config_path was empty; containers keep running. setup also
restarts Docker 29.0 to 29.2, because these versions cannot reload safely. If Docker has
containers or belongs to a swarm, setup asks for confirmation first.

--proxy also configures Docker to use a local HTTPS proxy, so that private images and all
mirrored registries use the farm. It asks for confirmation, then restarts Docker.

--fast-start makes Docker or containerd mount layers that the servers have unpacked. It
restarts the engine, after which Docker no longer sees its existing images and containers.
Set up Docker's mirror first, and review the output of --dry-run.

--containers also lets engines and builders inside containers pull through the node, on
port 5020. It adds a line to p2pd.yaml and restarts p2pd.

To disable --hosted, --proxy, --fast-start or --containers but keep the mirror, add --undo.

In a pod, set --hosts-dir to the directory in containerd's config_path. setup then changes
only the files in that directory and does not restart anything. If you list several
directories separated by colons, setup reads all of them but modifies only the first.`

type setupOptions struct {
	undo, dryRun, yes, hosted    bool
	proxy, fastStart, containers bool
	reload, hostsDir, socket     string
	refresh                      string
	registries                   []string
	wait                         time.Duration
	given                        engineconfig.Mirror
	originals                    engineconfig.OriginalLayers
	omitRoutes                   bool // set by join for a step whose routes a later step replaces
}

// addFlags adds the flags that setup and join share.
func (o *setupOptions) addFlags(flags *pflag.FlagSet) {
	flags.BoolVar(&o.proxy, "proxy", false,
		"also enable the Docker proxy, so that private images and all mirrored registries use the farm (experimental)")
	flags.BoolVarP(&o.yes, "yes", "y", false, "restart the engine without asking for confirmation")

	flags.BoolVar(&o.fastStart, "fast-start", false,
		"start containers sooner by mounting layers that the servers have already unpacked (experimental)")
	flags.Var(&o.originals, "original-layers",
		"with --fast-start: \"keep\" or \"skip\" the original layers; with \"skip\", pulls are faster, but you "+
			"cannot save or push the images")

	flags.BoolVar(&o.hosted, "hosted", false, "also allow the engine to push and pull hosted images")
	flags.BoolVar(&o.containers, "containers", false, "also allow containers on this host to pull through the node")
	flags.BoolVar(&o.dryRun, "dry-run", false, "show the changes without applying them")
	flags.StringVar(&o.reload, "reload", "", "shell `command` to run instead of systemctl to reload the engine")
	flags.DurationVar(&o.wait, "reload-timeout", 30*time.Second, "how long to wait for the engine to apply the changes")
}

func newSetup(a *app) *cobra.Command {
	var o setupOptions
	cmd := &cobra.Command{
		Use:       "setup [" + strings.Join(engineNames(), "|") + "]",
		Short:     "Configure a container engine to pull through this host's node",
		Long:      setupHelp,
		Example:   "  p2pctl setup docker\n  p2pctl setup docker --proxy --registry registry.example.com",
		ValidArgs: engineNames(),
		Args:      cobra.MatchAll(cobra.MaximumNArgs(1), cobra.OnlyValidArgs),
		RunE: a.command(func(ctx context.Context, args []string) error {
			if o.refresh != "" {
				return a.refresh(ctx, refreshMode(o.refresh))
			}
			defer engineconfig.Lock()()

			name := strings.Join(args, "")
			if name == "" && o.hosted && len(o.registries) == 0 {
				return o.withAdvice("setup", a.setUpAllHosted(ctx, o))
			}
			return o.withAdvice(name, a.setup(ctx, name, o))
		}),
	}

	cmd.Flags().BoolVar(&o.undo, "undo", false,
		"remove the node from the engine's configuration; works without a running node")
	cmd.Flags().StringArrayVar(&o.registries, "registry", nil,
		"first add the registry with this `host` name to the node's upstreams (can be repeated)")
	o.addFlags(cmd.Flags())

	cmd.Flags().StringVar(&o.hostsDir, "hosts-dir", os.Getenv(engineconfig.HostsDirEnv),
		"change only the hosts.toml files in this `directory` (can also be set with "+engineconfig.HostsDirEnv+")")
	cmd.Flags().StringVar(&o.socket, "containerd-socket", "",
		"with --hosts-dir: path of containerd's `socket`, used to verify that containerd reads that directory")

	cmd.Flags().StringVar(&o.given.Address, "mirror", "",
		"`address` of the node's mirror (its registry.listen setting), for use when the node is not running yet")
	cmd.Flags().StringSliceVar(&o.given.Upstreams, "upstreams", nil,
		"with --mirror: registries whose images should be pulled through the node")
	cmd.Flags().StringSliceVar(&o.given.Builtin, "builtin-upstreams", oci.BuiltinUpstreams(),
		"with --mirror: the node's builtin_upstreams setting")
	cmd.Flags().StringSliceVar(&o.given.ExplicitURL, "upstreams-with-url", nil,
		"with --mirror: upstreams that have a url setting")
	for _, name := range []string{"builtin-upstreams", "containerd-socket", "upstreams-with-url"} {
		_ = cmd.Flags().MarkHidden(name) // used only by the Helm chart
	}

	cmd.Flags().StringVar(&o.refresh, "refresh", "", "update the files that setup derived from other settings")
	_ = cmd.Flags().MarkHidden("refresh") // used only by the systemd units

	for _, other := range []string{"fast-start", "hosts-dir", "mirror"} {
		cmd.MarkFlagsMutuallyExclusive("hosted", other)
	}
	cmd.MarkFlagsRequiredTogether("mirror", "upstreams")
	for _, other := range []string{"fast-start", "hosts-dir", "mirror"} {
		cmd.MarkFlagsMutuallyExclusive("containers", other)
	}
	for _, other := range []string{"fast-start", "hosts-dir", "mirror", "containers", "reload"} {
		cmd.MarkFlagsMutuallyExclusive("proxy", other)
	}
	return cmd
}

// withAdvice adds the operator's next step, if it is known, to an error from the setup of an engine.
func (o setupOptions) withAdvice(engine string, err error) error {
	netErr, isNetErr := errors.AsType[*net.OpError](err)
	switch {
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w; run the command as root", err)
	case errors.Is(err, engineconfig.ErrInactive):
		return fmt.Errorf("%s: %w; see the engine's log, and %s", engine, err, docsPage("troubleshooting.md"))
	case isNetErr && fmt.Sprint(netErr.Addr) == o.socket:
		return fmt.Errorf("cannot connect to containerd: %w; set the chart's containerd.socket to the socket's path "+
			"on the node; see %s", err, docsPage("kubernetes.md#distributions"))
	}
	return err
}

// setup runs p2pctl setup for the named engine. The name may be empty if the command only adds registries to the node.
func (a *app) setup(ctx context.Context, name string, o setupOptions) error {
	switch {
	case len(o.registries) > 0:
		if err := a.addRegistries(ctx, name, o); err != nil {
			return err
		}
	case name == "":
		return usageError("specify an engine (%s), --hosted or --registry", strings.Join(engineNames(), ", "))
	default:
		plan, err := a.planSetup(ctx, name, o)
		if err != nil {
			return err
		}
		if err := a.setUp(ctx, name, plan, o.dryRun); err != nil {
			return err
		}
	}

	if name != "" && !o.undo && o.given.Address == "" {
		a.reportUnmirrored(ctx, name, o)
	}
	return nil
}

// engine returns the named engine, with the paths and commands that the options specify.
func (o setupOptions) engine(name string) (engineconfig.Engine, error) {
	e := engineconfig.Engines()[slices.Index(engineNames(), name)]
	if o.hostsDir != "" {
		if e.Name != "containerd" {
			return e, usageError("--hosts-dir is supported only for containerd")
		}
		e = engineconfig.HostsDir(o.hostsDir, o.socket)
	}

	e.Wait = o.wait
	e.Hosted = o.hosted
	if o.reload != "" {
		e.Reload = o.reload
		e.HasCustomReload = true
	}
	return e, nil
}

func (a *app) planSetup(ctx context.Context, name string, o setupOptions) (setupPlan, error) {
	e, err := o.engine(name)
	if err != nil {
		return setupPlan{}, err
	}

	switch {
	case o.hosted && e.IsHostsDir:
		return setupPlan{}, usageError("--hosted cannot be used in a pod, where the Helm chart sets up hosted images")
	case o.hosted && o.undo && (o.proxy || o.containers):
		return setupPlan{}, usageError("--undo disables one feature at a time: run a separate command for --hosted")
	case o.hosted && o.undo:
		return hostedUndo(e)
	case o.fastStart:
		plan, err := a.fastStartSetup(ctx, e, o.given, o.reload, o.originals, o.undo)
		if len(plan.changes) > 0 && e.MayQueryOtherDaemon() && !o.yes {
			plan.question = "Running containers cannot be detected. Restart Docker now?"
		}
		return plan, err
	case o.originals != "":
		return setupPlan{}, usageError("--original-layers requires --fast-start")
	case o.proxy:
		return a.proxySetup(ctx, e, o.given, o.undo, o.yes)
	case o.containers:
		return a.containersSetup(ctx, e, o.undo, o.yes)
	}
	return a.mirrorSetup(ctx, e, o.given, o.undo, o.yes)
}

type setupResult struct {
	adminapi.Document
	Engine  string `json:"engine"`
	Changed bool   `json:"changed"` // whether files were written
	Diff    string `json:"diff"`
	// Effects describes the impact on the host, one sentence per entry.
	Effects []string `json:"effects,omitempty"`
	// Registries describes how the engine now pulls from each mirrored registry.
	Registries []engineconfig.Route `json:"registries,omitempty"`
	// Addresses lists the node's own addresses from which a test pull has succeeded.
	Addresses []string `json:"addresses,omitempty"`
}

type setupPlan struct {
	changes []engineconfig.Change
	apply   func(context.Context, []engineconfig.Change) error
	effects []string
	// question asks the user to confirm an engine restart before anything changes. It is "" if no consent is needed.
	question string
	done     string                      // success message
	routes   func() []engineconfig.Route // returns the routes detected by apply; may be nil
	// unreachable lists the upstreams that the farm cannot reach. failure is the error to report if an explicitly
	// configured upstream is reachable from the engine but not from the farm, or if the farm would bypass that
	// upstream's existing mirror.
	unreachable []engineconfig.UnreachableUpstream
	failure     error
	skipped     []engineconfig.Route // registries skipped because they already have another mirror
	listed      []string             // the registries in the node's upstreams setting
	// restarts is true if the plan restarts Docker or p2pd. If so, setup prints the plan's effects even if no files
	// change.
	restarts bool
	// checkNames verifies the node's own addresses after apply. Its error does not undo the changes. It may be nil.
	checkNames func(context.Context) ([]string, error)
}

// mirrorSetup returns a plan that configures the engine to use the node as its mirror. If undo is set, the plan removes
// the mirror instead.
func (a *app) mirrorSetup(
	ctx context.Context, e engineconfig.Engine, given engineconfig.Mirror, undo, yes bool,
) (setupPlan, error) {
	if undo {
		changes, err := e.PlanUndo()
		if err == nil {
			changes, err = e.WithDockerReload(ctx, changes)
		}
		if err != nil {
			return setupPlan{}, err
		}

		e, restart, err := e.PlanUndoRestart(ctx, changes)
		plan := setupPlan{changes: changes, apply: e.Undo, done: e.Name + " has no mirror configured by p2pctl."}
		return withManualReload(withRestart(plan, restart, yes), e), err
	}

	m, err := a.mirror(ctx, given)
	if err != nil {
		return setupPlan{}, err
	}

	m, plan, err := a.checkUpstreams(ctx, e, m, false)
	if err != nil {
		return plan, err
	}

	e = plan.checkHosted(ctx, e, m)
	if e.UsesRegistriesConf() {
		m.InUse, _ = e.ImageRegistries(ctx) // Apply reports an engine that does not respond
	}
	if plan.changes, err = e.Plan(ctx, m); err != nil {
		return plan, err
	}
	e, restart, err := e.PlanRestart(ctx, m, plan.changes)

	var routes []engineconfig.Route
	plan.done = e.Name + " uses the mirror at " + m.Address + "." + hostedAdvice(e, m)
	plan.apply = func(ctx context.Context, changes []engineconfig.Change) (err error) {
		if err := a.reservePorts(ctx, m); err != nil {
			return err
		}
		if routes, err = e.Apply(ctx, m, changes); err == nil && !e.IsHostsDir {
			engineconfig.StartRefreshes(ctx)
		}
		if m.NotRunning { // no test pull was possible, so report only routes that bypass the farm
			routes = slices.DeleteFunc(routes, func(r engineconfig.Route) bool {
				return r.Coverage != engineconfig.BypassesFarm
			})
		}
		return err
	}
	plan.routes = func() []engineconfig.Route { return routes }
	plan.checkNames = func(ctx context.Context) ([]string, error) { return e.CheckOwnNames(ctx, m) }

	return withManualReload(withRestart(plan, restart, yes), e), err
}

// reservePorts enables the service that reserves the registry's ports. Call it before configuring an engine to trust
// the mirror, so that other users cannot impersonate the registry. If the node is not running, reservePorts first
// checks that no other program is using the ports.
func (a *app) reservePorts(ctx context.Context, m engineconfig.Mirror) error {
	if !engineconfig.HasNeverReserved() {
		return nil
	}

	if m.NotRunning {
		problems, _ := a.serviceProblems(ctx, "ports") // ignore errors: without systemd, there is no service to check
		if err := a.checkConflicts(problems); err != nil {
			return err
		}
	}

	return engineconfig.ReservePorts(ctx)
}

// checkUpstreams finds the registries that setup must skip. It returns m without those registries, and an initial plan
// that records why they were skipped. It prints a warning if the farm would bypass an existing mirror.
func (a *app) checkUpstreams(
	ctx context.Context, e engineconfig.Engine, m engineconfig.Mirror, withProxy bool,
) (_ engineconfig.Mirror, plan setupPlan, err error) {
	plan.listed = m.Upstreams
	plan.unreachable, err = e.CheckUpstreams(ctx, m, withProxy)
	for _, u := range plan.unreachable {
		if u.Fix == "" || !slices.Contains(m.Upstreams, u.Registry) {
			continue
		}

		err := fmt.Errorf("%s can reach %s, but the node cannot (%s). On all hosts, %s. Then restart p2pd, "+
			"and repeat this command", e.Name, u.Registry, u.Cause, u.Fix)
		if u.IsMirrored {
			err = fmt.Errorf(
				"%w. Until then, the mirror makes pulls slower; to remove it, use p2pctl setup %s --undo", err, e.Name)
		}
		plan.failure = cmp.Or(plan.failure, err)
	}

	existing := e.ExistingMirrors(ctx, m, plan.unreachable, withProxy)
	a.warnAboutMirrors(e, existing)
	m = plan.skipExistingMirrors(e, m.Without(plan.unreachable), existing)
	return m, plan, cmp.Or(err, ctx.Err())
}

// allRoutes returns a route for every registry, including skipped and unreachable registries. It must be called after
// p.apply.
func (p setupPlan) allRoutes() (routes []engineconfig.Route) {
	if p.routes != nil {
		routes = slices.Concat(p.routes(), p.skipped)
	}

	for _, u := range p.unreachable {
		at := slices.IndexFunc(routes, func(r engineconfig.Route) bool { return r.Registry == u.Registry })
		if at < 0 {
			at = len(routes)
			routes = append(routes, engineconfig.Route{Registry: u.Registry})
		}

		if u.Fix == "" {
			routes[at].ProbeError = u.Cause
		} else {
			routes[at].Coverage = engineconfig.BypassesFarm
			routes[at].Reason = "the node cannot reach it: " + u.Fix
		}
	}

	return routes
}

// routesText formats one line per route. Built-in registries that have the same result share a line, unless they are
// listed.
func routesText(routes []engineconfig.Route, listed []string) string {
	routes = engineconfig.MergeRoutes(routes, listed)
	width := 0
	for _, r := range routes {
		width = max(width, len(r.Registry))
	}

	var text strings.Builder
	for _, r := range routes {
		_, _ = fmt.Fprintf(&text, "%-*s  %s\n", width, r.Registry, printable(r.Summary()))
	}
	return text.String()
}

// setUp lists the files that the plan changes and its effects on the host, then applies the plan. If dryRun is set, it
// prints a diff and changes nothing.
func (a *app) setUp(ctx context.Context, name string, plan setupPlan, dryRun bool) error {
	a.describe(plan, dryRun)
	if dryRun {
		return cmp.Or(a.print(plan.result(name), plan.dryRunSummary()), plan.failure)
	}
	return a.applyPlan(ctx, name, plan)
}

func (p setupPlan) dryRunSummary() string { return plural(len(p.changes), "file") + " would change.\n" }

// result returns the JSON output that describes the plan before it is applied.
func (p setupPlan) result(name string) setupResult {
	result := setupResult{Document: header, Engine: name}
	for _, c := range p.changes {
		result.Diff += c.Diff()
	}
	if len(p.changes) > 0 || p.restarts {
		result.Effects = p.effects
	}
	return result
}

// describe prints the plan's files, or their diffs, and its effects. It prints nothing if the output format is JSON.
func (a *app) describe(plan setupPlan, withDiffs bool) {
	if a.output == "json" {
		return
	}

	if withDiffs {
		_, _ = fmt.Fprint(a.stdout, plan.result("").Diff)
	} else {
		for _, files := range changedFiles(plan.changes) {
			_, _ = fmt.Fprintln(a.stdout, "changing", files)
		}
	}
	for _, effect := range plan.result("").Effects {
		_, _ = fmt.Fprintln(a.stdout, "*", effect)
	}
}

// changedFiles returns the paths of the changed files. An engine has one hosts.toml file for each registry, so several
// of these files in the same directory tree are summarized in one entry.
func changedFiles(changes []engineconfig.Change) (entries []string) {
	hostsFiles := map[string]int{} // by the directory that contains the registries' directories
	for _, c := range changes {
		if filepath.Base(c.Path) == "hosts.toml" {
			hostsFiles[filepath.Dir(filepath.Dir(c.Path))]++
		}
	}

	for _, c := range changes {
		entry := c.Path
		if dir := filepath.Dir(filepath.Dir(c.Path)); filepath.Base(c.Path) == "hosts.toml" && hostsFiles[dir] > 1 {
			entry = fmt.Sprintf("%d hosts.toml files in %s", hostsFiles[dir], dir)
		}
		if !slices.Contains(entries, entry) {
			entries = append(entries, entry)
		}
	}
	return entries
}

// applyPlan runs the plan and prints its result.
func (a *app) applyPlan(ctx context.Context, name string, plan setupPlan) error {
	result, text, err := a.runPlan(ctx, name, plan)
	if text == "" {
		return err
	}
	return cmp.Or(a.print(result, text), err)
}

// runPlan asks the plan's question, and applies the plan. It returns the result in both output formats. The text is ""
// if the plan was not applied.
func (a *app) runPlan(ctx context.Context, name string, plan setupPlan) (_ setupResult, text string, _ error) {
	if plan.question != "" {
		if err := a.confirm(ctx, plan.question); err != nil {
			return setupResult{}, "", err
		}
	}
	if err := plan.apply(ctx, plan.changes); err != nil {
		return setupResult{}, "", err
	}

	result := plan.result(name)
	if plan.checkNames != nil {
		var err error
		result.Addresses, err = plan.checkNames(ctx)
		plan.failure = cmp.Or(plan.failure, err)
	}
	result.Changed = len(plan.changes) > 0
	result.Registries = plan.allRoutes()

	summary := plural(len(plan.changes), "file") + " changed."
	if plan.failure == nil {
		summary += " " + plan.done
	}
	return result, routesText(result.Registries, plan.listed) + summary + "\n", plan.failure
}

// mirror returns the mirror settings for setup. It uses the command-line settings if --mirror was specified, and
// queries the node otherwise. In that case, it adds the upstreams in given.Pending.
func (a *app) mirror(ctx context.Context, given engineconfig.Mirror) (engineconfig.Mirror, error) {
	if given.Address != "" {
		given.NotRunning = true
		return given, nil
	}

	if err := a.client.RequireSocket(); err != nil {
		return engineconfig.Mirror{}, err
	}
	n, err := a.client.Node(ctx, a.queryTimeout())
	if err != nil {
		return engineconfig.Mirror{}, err
	}

	m, err := doctor.MirrorOf(n)
	problems := sync.OnceValue(func() map[string]string {
		probes, _ := a.client.Probe(ctx) // best effort; setup also tests each upstream through the farm
		return probes.Upstreams
	})
	m.LocalProblem = func(registry string) string { return problems()[registry] }
	return m.Adding(given.Pending), err
}
