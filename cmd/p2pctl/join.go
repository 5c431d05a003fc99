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
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// joinTimeout is the timeout for each check that join runs after starting the node: membership, connectivity and
// catalog voters.
const joinTimeout = 15 * time.Second

const firewallAdvice = member.FirewallAdvice + ": see " + health.DocsURL + "/docker.md#open-the-ports"

const newFarmAdvice = "if you are moving to new tokens, run join on all servers first, and then on the agents"

type joinOptions struct {
	setupOptions
	tokenFile                string
	engines                  []string
	server, force, p2pengine bool
	expect                   int // 0 leaves catalog.expect unchanged
}

func newJoin(a *app) *cobra.Command {
	var o joinOptions
	cmd := &cobra.Command{
		Use:   "join SEED... --token-file FILE",
		Short: "Join this host to a farm and set up its container engines",
		Long: `p2pctl join adds this host to a farm. Each SEED is the address of a host in the farm, usually
a server. The command verifies the token with the seeds, saves the token and the seeds in
/etc/p2pd, starts p2pd, and runs p2pctl setup for each installed engine. Other settings and
comments in p2pd.yaml are preserved. Run join as root after installing the package. You can
safely run it again.

The command fails without making changes if another program is using a port that the node
needs. With an agent token, it also fails without making changes if the seeds reject the token
or a seed's peer port is closed. If no seed responds, the node starts and keeps trying.

join asks for confirmation before restarting an engine. However, it restarts Docker 29.0 to
29.2 without asking if Docker has no containers and is not in a swarm.

The exit code is 3 if the host is set up but has a connectivity problem: either it has not
reached another member, or one of its ports is closed. On the first server of a new farm,
which has no other member to reach, the exit code is 0 if you list that server's own address
as a seed.`,
		Example: "  p2pctl join 10.0.0.11 10.0.0.12 10.0.0.13 --token-file agent.token",
		Args:    cobra.MinimumNArgs(1),
		RunE: a.command(func(ctx context.Context, seeds []string) error {
			seeds = strings.Fields(strings.ReplaceAll(strings.Join(seeds, " "), ",", " ")) // allow commas, like p2pd
			err := a.join(ctx, seeds, o)
			if errors.Is(err, fs.ErrPermission) {
				return fmt.Errorf("%w; run the command as root", err)
			}
			return err
		}),
	}

	flags := cmd.Flags()
	o.addFlags(flags)
	flags.StringVar(&o.tokenFile, "token-file", "", "read the token from this `file`, or - for stdin")
	flags.BoolVar(&o.server, "server", false, "join as a server (requires the server token)")
	flags.IntVar(&o.expect, "expect", 0,
		"with --server: total `number` of servers; set this if the farm will have only one or two")
	flags.BoolVar(&o.force, "force", false,
		"allow this host to change from a server to an agent, or to leave a farm that still has data or other members")
	flags.BoolVar(&o.p2pengine, "p2pengine", false,
		"also enable the p2pengine service (required for p2pctl warm --engine)")
	flags.StringSliceVar(&o.engines, "engines", nil, "engines to set up (default: the installed engines)")
	_ = cmd.MarkFlagRequired("token-file")
	return cmd
}

// join adds this host to a farm and prints a status summary. It validates the token, configuration and seeds before
// making any changes.
func (a *app) join(ctx context.Context, seeds []string, o joinOptions) error {
	tok, err := o.readToken()
	if err != nil {
		return err
	}
	if o.expect < 0 || (o.expect > 0 && !o.server) {
		return usageError("--expect must be a positive number of servers and requires --server")
	}
	engines, err := selectEngines(o.engines)
	if err != nil {
		return err
	}

	plan, err := engineconfig.PlanJoin(nodeConfigFile(), seeds, o.expect)
	if err != nil {
		return err
	}
	if err := a.checkConfigText(ctx, plan.Config.After.Text); err != nil {
		return err
	}

	err = a.checkMayLeave(ctx, tok, cmp.Or(plan.DataDir, adminclient.StateDir))
	if err != nil && (!o.force || errors.Is(err, trust.ErrRetiredToken)) {
		return err
	}

	addresses := withGossipPort(seeds)
	check, err := a.checkSeeds(ctx, tok, addresses, o.expect)
	if err != nil {
		return err
	}

	if o.dryRun {
		return a.printJoinPlan(plan, engines, o)
	}

	if err := plan.Apply(ctx, tok.Text(), !a.runsWith(ctx, tok, addresses)); err != nil {
		return err
	}
	if err := a.prepare(); err != nil { // recreate the client now that the node's socket exists
		return err
	}
	if check.Accepted {
		_ = retryFor(ctx, joinTimeout, a.checkJoined) // reportJoin repeats this check and reports errors
	}

	if err := a.setUpEngines(ctx, engines, o); err != nil {
		return fmt.Errorf("the node is running, but %w", err)
	}

	mayBeFirstServer := tok.IsServer() && check.HasSelf && !check.Accepted && check.Rejection == nil
	if mayBeFirstServer {
		return a.reportJoin(ctx, firstServerSummary(check, o.expect))
	}

	err = a.reportJoin(ctx, "")
	if errors.Is(err, errNoPeers) && check.HasOnlyOtherFarm() { // the seeds responded, so the ports are open
		return &exitError{exitDegraded, errors.New(
			"this host is set up, but the other seeds belong to another farm; " + newFarmAdvice)}
	}
	return err
}

// runsWith reports whether the running node already uses tok, seeds and the current configuration file. After an
// interrupted join or a manual edit, the files on disk may be newer than the node's settings.
func (a *app) runsWith(ctx context.Context, tok token.Token, seeds []string) bool {
	n, err := a.client.Node(ctx, a.queryTimeout())
	if file, err := os.Stat(nodeConfigFile()); err == nil && file.ModTime().After(n.Started) {
		return false
	}
	isCurrent := slices.Equal(n.Addresses.Seeds, seeds) && n.Trust.CA == tok.Farm() && n.Trust.Server == tok.IsServer()
	return err == nil && isCurrent
}

// reportJoin prints the farm's status summary. It returns an exitDegraded error if this host cannot participate in the
// farm. Problems elsewhere in the farm do not affect the exit code. If ifAlone is not empty, having no other members is
// not an error, and ifAlone then replaces the summary.
func (a *app) reportJoin(ctx context.Context, ifAlone string) error {
	problem := a.checkJoined(ctx)
	if problem == nil {
		problem = retryFor(ctx, joinTimeout, func(context.Context) error { return a.checkPorts(ctx) })
	}
	if problem == nil {
		_ = retryFor(ctx, joinTimeout, a.checkVoters) // the summary reports any problem that remains
	}

	s, err := a.client.BriefStatus(ctx, a.queryTimeout())
	if err != nil {
		return err
	}

	summary := printable(s.Summary)
	if ifAlone != "" && errors.Is(problem, errNoPeers) {
		summary = ifAlone
		problem = nil
	}

	err = a.print(s, plural(s.Totals.Members, "member")+". "+summary+"\n")
	if err != nil || problem == nil {
		return err
	}
	return &exitError{exitDegraded, fmt.Errorf("this host is set up, but %w", problem)}
}

// firstServerSummary describes a server that has no members. If it lists other seeds, it cannot tell whether they have
// not joined yet or are behind a firewall.
func firstServerSummary(check trust.SeedCheck, expect int) string {
	if expect == 1 {
		return "This is the only server of its farm. Agents can join now."
	}

	summary := "This is the first server of its farm. It serves pulls while it waits for the other servers."
	if check.Other != "" {
		summary = "No other server responds. This is expected on the first server, which serves pulls while it " +
			"waits. If you have already run join on another server, " + firewallAdvice
	}
	if expect == 0 {
		summary += "\nIf the farm will have only one or two servers, run join again with --expect 1 or --expect 2."
	}
	return summary
}

// checkVoters returns an error unless the catalog is healthy on all running servers. Callers should retry, because
// promoting a new server to a voter takes a few seconds. It returns nil on an agent, or if fewer than three servers are
// running.
func (a *app) checkVoters(ctx context.Context) error {
	const minVoters = 3
	s, err := a.client.BriefStatus(ctx, a.queryTimeout())
	if err != nil {
		return err
	}

	servers := slices.DeleteFunc(s.Members, func(m adminapi.MemberStatus) bool { return !m.Server || !m.Answered })
	isServer := slices.ContainsFunc(servers, func(m adminapi.MemberStatus) bool { return m.ID == s.Self })
	if !isServer || len(servers) < minVoters {
		return nil
	}

	for _, m := range servers {
		if c := m.Node.Catalog; c == nil || !c.Usable() || c.Problem != "" {
			return fmt.Errorf("the catalog is not ready on %s", m.Label())
		}
	}
	return nil
}

// checkPorts returns an error if no member can connect to the node's peer port, or if no member responds to the node's
// gossip over UDP.
func (a *app) checkPorts(ctx context.Context) error {
	probes, err := a.client.Probe(ctx)
	if err != nil {
		return err
	}

	n, err := a.client.Node(ctx, a.queryTimeout())
	if err != nil {
		return err
	}

	const advice = "if this host is behind NAT, set peer.advertise and gossip.advertise; otherwise, " + firewallAdvice
	if !slices.ContainsFunc(probes.Members, func(m adminapi.MemberProbe) bool { return m.ReachesBack }) {
		return fmt.Errorf("no member can connect to %s: %s", n.Addresses.Peer, advice)
	}
	if !slices.ContainsFunc(probes.Members, func(m adminapi.MemberProbe) bool { return m.UDP }) {
		return fmt.Errorf("no gossip received on %s over UDP: %s", n.Addresses.Gossip, advice)
	}
	return nil
}

func nodeConfigFile() string { return cmp.Or(os.Getenv("P2PD_CONFIG"), "/etc/p2pd/p2pd.yaml") }

// readToken reads the token file and checks that the token's role matches --server.
func (o joinOptions) readToken() (token.Token, error) {
	if token.Resembles(o.tokenFile) {
		return token.Token{}, usageError("--token-file takes the name of a file, or - for stdin, not the token itself")
	}

	text, err := readInput(o.tokenFile)
	if err != nil {
		return token.Token{}, err
	}

	tok, err := token.Parse(string(text))
	switch {
	case err != nil:
		return tok, fmt.Errorf("%s: %w", o.tokenFile, err)
	case tok.IsServer() && !o.server:
		return tok, usageError("%s is the server token, which controls the farm: add --server, or use the agent token",
			o.tokenFile)
	case !tok.IsServer() && o.server:
		return tok, usageError("%s is an agent token, but --server needs the server token", o.tokenFile)
	}
	return tok, nil
}

// checkConfigText returns an error if p2pd would not start with this configuration.
func (a *app) checkConfigText(ctx context.Context, text string) error {
	env, err := engineconfig.ServiceEnvironment(ctx)
	if err != nil { // systemd may be absent in a dry run; use the current environment
		env = nil
	}

	problems, err := a.configProblems(ctx, strings.NewReader(text), env, "--config", "/dev/stdin", "ports")
	for _, p := range problems {
		if p.Source != tokenSource && p.Source != portsSource && !p.IsWarning { // join will replace a bad token
			return fmt.Errorf("%s: %s: %s", nodeConfigFile(), cmp.Or(p.Key, p.Source), p.Text)
		}
	}

	return cmp.Or(err, a.checkConflicts(problems))
}

// checkConflicts returns an error if another program is using a required port. For an optional port, it only prints a
// warning.
func (a *app) checkConflicts(problems []configProblem) error {
	var conflicts []string
	for _, p := range problems {
		switch {
		case p.Source != portsSource:
		case p.IsWarning:
			a.inform("warning: %s in %s", p.Text, nodeConfigFile())
		default:
			conflicts = append(conflicts, p.Text)
		}
	}

	if len(conflicts) > 0 {
		return fmt.Errorf("nothing has changed: %s in %s", strings.Join(conflicts, "; "), nodeConfigFile())
	}
	return nil
}

// checkMayLeave returns an error if joining with tok requires --force. The flag is required to demote a server to an
// agent, or to leave a farm that may still have other members or user data.
func (a *app) checkMayLeave(ctx context.Context, tok token.Token, dataDir string) error {
	role, err := trust.StoredRole(dataDir, tok)
	if err != nil || !role.IsMember {
		return err
	}

	if role.SameFarm {
		if role.IsServer && !tok.IsServer() {
			return errors.New("this host is currently a server in the farm: add --force to make it an agent")
		}
		return nil
	}

	list, err := a.client.Hosts(ctx, a.queryTimeout())
	switch {
	case err != nil:
		return errors.New("this host belongs to another farm, and its node is not running: start p2pd, or add --force")
	case len(list.Hosts) > 1:
		return fmt.Errorf("this host belongs to another farm, with %d members: add --force to leave it",
			len(list.Hosts))
	case slices.ContainsFunc(list.Hosts, func(m member.Member) bool { return m.WrittenCatalog != "" }):
		return errors.New(
			"this host stores data (hosted images, pins or users) that will not be carried over to the new farm: " +
				"add --force to join anyway")
	}
	return nil
}

// withGossipPort adds the default gossip port to seeds that have no port.
func withGossipPort(seeds []string) []string {
	addresses := slices.Clone(seeds)
	for i, seed := range seeds {
		if _, _, err := net.SplitHostPort(seed); err != nil {
			addresses[i] = net.JoinHostPort(strings.Trim(seed, "[]"), strconv.Itoa(gossip.DefaultPort))
		}
	}
	return addresses
}

// checkSeeds asks the seed hosts to verify tok. It returns an error if they reject the token or their peer port is
// closed. If tok is a server token, it prints a warning instead, because the other servers may not have joined yet.
func (a *app) checkSeeds(
	ctx context.Context, tok token.Token, addresses []string, expect int,
) (trust.SeedCheck, error) {
	check, err := trust.CheckSeeds(ctx, hostnet.OS{}, tok, addresses)
	if err != nil {
		return check, err
	}

	if expect == 1 && check.Other != "" { // prevent two servers from bootstrapping separate catalogs
		return check, usageError("--expect 1 is for a single-server farm, but the seed %s is another host: "+
			"list only this host's interface addresses as seeds, or set --expect to the number of servers", check.Other)
	}

	problem := check.PeerPortErr
	if !check.Accepted {
		problem = check.Rejection
	}
	switch {
	case check.HasOnlyOtherFarm() && !tok.IsServer():
		return check, fmt.Errorf("nothing has changed: %w; %s", problem, newFarmAdvice)
	case problem != nil && !tok.IsServer():
		return check, fmt.Errorf("nothing has changed: %w", problem)
	case problem != nil:
		a.inform("warning: %v", problem)
	case check.Unswitched && !tok.IsServer():
		a.inform("no seed has the new server token yet, so this host will get its new certificate when a server has it")
	case !check.Accepted && check.Other != "":
		a.inform("the other hosts may not have joined yet, so the node will keep trying to reach them: %s",
			strings.Join(addresses, ", "))
	}
	return check, nil
}

func (a *app) printJoinPlan(plan engineconfig.Join, engines []engineconfig.Engine, o joinOptions) error {
	result := setupResult{Document: header, Diff: plan.Config.Diff()}
	result.Effects = []string{"The token would be saved to " + plan.TokenFile + ", and p2pd would start with it."}

	for _, e := range engines {
		result.Effects = append(result.Effects, e.Name+" would be configured with p2pctl setup "+e.Name+".")
		for _, step := range o.stepsFor(e) {
			switch {
			case step.containers:
				result.Effects = append(result.Effects, "Containers would be allowed to pull through the node.")
			case step.proxy:
				result.Effects = append(result.Effects,
					e.Name+" would be restarted to enable the proxy, after you confirm.")
			case step.fastStart:
				result.Effects = append(result.Effects,
					e.Name+" would be restarted to enable fast start, after you confirm.")
			}
		}
	}

	if o.p2pengine {
		result.Effects = append(result.Effects, "p2pengine would be started.")
	}

	return a.print(result, result.Diff+"* "+strings.Join(result.Effects, "\n* ")+"\nNothing has changed.\n")
}

var errNoPeers = errors.New("its node has not reached another member yet, and will keep trying. " +
	"Check the seed addresses, and " + firewallAdvice)

// checkJoined returns errNoPeers if the node is still joining or has not discovered another member.
func (a *app) checkJoined(ctx context.Context) error {
	list, err := a.client.Hosts(ctx, a.queryTimeout())
	isJoining := func(m member.Member) bool { return m.ID == list.Self && m.State == member.Joining }
	if err == nil && (len(list.Hosts) < 2 || slices.ContainsFunc(list.Hosts, isJoining)) {
		return errNoPeers
	}
	return err
}

// setUpEngines runs the setup steps for each engine, writing their output to stderr.
func (a *app) setUpEngines(ctx context.Context, engines []engineconfig.Engine, o joinOptions) error {
	steps := *a
	steps.stdout = a.stderr
	steps.output = "table"

	if len(engines) == 0 {
		a.inform("no container engine is installed: run sudo p2pctl setup ENGINE after you install one")
	}

	defer engineconfig.Lock()()
	var failures []error // keep going, so that the remaining engines still get the mirror
	for _, e := range engines {
		for _, step := range o.stepsFor(e) {
			if err := steps.confirmAndSetUp(ctx, e.Name, step); err != nil {
				failures = append(failures, fmt.Errorf("%s is not fully set up: %w", e.Name, err))
				break
			}
		}
		if ctx.Err() != nil {
			return errors.Join(append(failures, ctx.Err())...)
		}
		a.reportUnmirrored(ctx, e.Name, o.setupOptions)
	}
	if len(failures) > 0 {
		return errors.Join(failures...)
	}

	if !o.p2pengine || o.fastStart { // fast start already starts p2pengine along with containerd
		return nil
	}
	if err := engineconfig.EnableP2pengine(ctx); err != nil {
		return err
	}
	a.inform("p2pengine is enabled")
	return nil
}

func (o joinOptions) stepsFor(e engineconfig.Engine) []setupOptions {
	mirror := setupOptions{yes: o.yes, reload: o.reload, wait: o.wait}
	fastStart := mirror
	mirror.containers = o.containers
	mirror.hosted = o.hosted && (!o.proxy || e.Name != "docker") // the name would be unsafe with the proxy
	fastStart.fastStart = true
	fastStart.originals = o.originals

	steps := []setupOptions{mirror}
	if o.proxy && e.Name == "docker" {
		steps[0].omitRoutes = true // the proxy changes them
		steps = append(steps, setupOptions{proxy: true, hosted: o.hosted, yes: o.yes, wait: o.wait})
	}
	if _, supportsFastStart := e.FastStart(); supportsFastStart && o.fastStart {
		steps = append(steps, fastStart)
	}
	return steps
}

// confirmAndSetUp runs one setup step. If the step enables fast start or changes containerd's config.toml, the engine
// must restart, so confirmAndSetUp first asks for confirmation unless --yes is set.
func (a *app) confirmAndSetUp(ctx context.Context, engine string, o setupOptions) error {
	plan, err := a.planSetup(ctx, engine, o)
	if err != nil {
		return err
	}

	if o.omitRoutes {
		plan.routes = nil
	}

	restarts := slices.ContainsFunc(plan.changes, func(c engineconfig.Change) bool {
		return o.fastStart || filepath.Base(c.Path) == "config.toml"
	})
	if restarts && !o.yes {
		if err := a.confirm(ctx, strings.Join(append(plan.effects, "Restart "+engine+" now?"), " ")); err != nil {
			return err
		}
	}

	return a.setUp(ctx, engine, plan, false)
}
