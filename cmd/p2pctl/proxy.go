package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"golang.org/x/term"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// proxySetup returns a plan that configures Docker's mirror and registry proxy. If undo is set, the plan removes the
// proxy but keeps the mirror. If yes is set, Docker restarts without confirmation.
func (a *app) proxySetup(
	ctx context.Context, e engineconfig.Engine, given engineconfig.Mirror, undo, yes bool,
) (setupPlan, error) {
	if e.Name != "docker" {
		return setupPlan{}, usageError("--proxy is supported only for docker")
	}

	question := func(proxy engineconfig.ProxyPlan) string {
		if yes || !proxy.RestartsDocker {
			return ""
		}
		return "Restart Docker now?"
	}

	if undo {
		proxy, err := e.PlanProxyUndo(ctx)
		return setupPlan{
			changes:  proxy.Changes,
			apply:    func(ctx context.Context, _ []engineconfig.Change) error { return e.UndoProxy(ctx, proxy) },
			effects:  proxy.Effects,
			question: question(proxy),
			done:     "The proxy is off. If Docker uses hosted images, run sudo p2pctl setup --hosted.",
		}, err
	}

	m, err := a.mirror(ctx, given)
	if err != nil {
		return setupPlan{}, err
	}
	m, plan, err := a.checkUpstreams(ctx, e, m, true)
	if err != nil {
		return plan, err
	}
	if plan.failure != nil && !engineconfig.UsesProxy() { // fail now, or the retry would restart Docker again
		return plan, fmt.Errorf("the proxy was not enabled: %w", plan.failure)
	}

	proxy, err := e.PlanProxy(ctx, m)
	if err != nil {
		return plan, err
	}

	mirror, err := e.After(proxy).Plan(ctx, m)
	if err != nil {
		return plan, err
	}

	e, restart, err := e.PlanRestart(ctx, m, mirror)
	if proxy.RestartsDocker && len(restart.Effects) > 0 { // One confirmation covers both restarts.
		restart = engineconfig.Restart{
			Effects: []string{"This Docker version cannot reload safely, so Docker will be restarted twice."},
		}
	}

	var routes []engineconfig.Route
	plan.changes = slices.Concat(proxy.Changes, mirror)
	plan.effects = proxy.Effects
	if e.LosesNameWithProxy(m) {
		plan.effects = append(plan.effects, m.HostedPrefix+" will be removed from /etc/hosts, so clients other than "+
			"Docker and containerd will lose access to hosted images. See "+docsPage("hosted.md#docker")+".")
	}
	plan.restarts = proxy.RestartsDocker
	plan.question = question(proxy)
	plan.done = "docker now pulls through the proxy."
	plan.routes = func() []engineconfig.Route { return routes }
	plan.checkNames = func(ctx context.Context) ([]string, error) { return e.CheckOwnNames(ctx, m) }

	plan.apply = func(ctx context.Context, _ []engineconfig.Change) error {
		if err := e.ApplyProxy(ctx, m, proxy); err != nil {
			return err
		}

		mirror, err := e.Plan(ctx, m) // plan again, because ApplyProxy may have changed daemon.json
		if err != nil {
			return err
		}
		if routes, err = e.Apply(ctx, m, mirror); err == nil {
			engineconfig.StartRefreshes(ctx)
		}
		return err
	}

	return withRestart(plan, restart, yes), err
}

// confirm asks a question on the terminal, and returns an error unless the user answers yes.
func (a *app) confirm(ctx context.Context, question string) error {
	if !term.IsTerminal(int(os.Stdin.Fd())) {
		return fmt.Errorf(
			"nothing has changed: the prompt %q cannot be shown without a terminal; add --yes to confirm", question)
	}

	_, _ = fmt.Fprintf(a.stderr, "%s [y/N] ", question)
	answers := make(chan string, 1)
	go func() { // terminal reads cannot be interrupted, so this may run until the process exits
		answer, _ := bufio.NewReader(os.Stdin).ReadString('\n')
		answers <- strings.ToLower(strings.TrimSpace(answer))
	}()

	select {
	case answer := <-answers:
		if answer == "y" || answer == "yes" {
			return nil
		}
	case <-ctx.Done():
	}
	return errors.New("cancelled; nothing has changed")
}
