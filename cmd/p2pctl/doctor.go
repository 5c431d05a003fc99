package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/admin/doctor"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

func newDoctor(a *app) *cobra.Command {
	var names []string
	image := "docker.io/library/hello-world:latest"
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Check this host and its connections, and suggest fixes",
		Long: `p2pctl doctor reports which pulls use the farm. To find out, it has each engine request a
nonexistent image from each mirrored registry. It also runs a test pull through the mirror.
Network checks cover the node's ports, connectivity to and from each member, gossip over
UDP, and whether a server can reach the internet. Other checks cover clocks, the catalog
quorum, disk space, the node's certificate, and upstreams and their rate limits. doctor also
reports whether fast start works, or would work if enabled. Run it as root on the node's
host.

Each result is marked √ (passed), • (notice), ‼ (warning) or × (failed). The exit code is 1
if a check fails, and 3 if there are only warnings.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			engines, err := selectEngines(names)
			if err != nil {
				return err
			}
			return a.runDoctor(ctx, engines, image)
		}),
	}

	cmd.Flags().StringSliceVar(&names, "engines", nil,
		"container engines to check (default: all installed engines; containerd is skipped if Docker is installed)")
	cmd.Flags().StringVar(&image, "image", image, `public image for the test pull; "" skips the pull`)
	_ = cmd.RegisterFlagCompletionFunc("engines",
		cobra.FixedCompletions(engineNames(), cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

// selectEngines returns the named engines, or all installed engines if names is empty. In the latter case, it omits
// containerd if Docker is installed, because Docker bundles containerd.
func selectEngines(names []string) ([]engineconfig.Engine, error) {
	for _, name := range names {
		if !slices.Contains(engineNames(), name) {
			return nil, usageError("unknown engine %q: expected one of %s", name, strings.Join(engineNames(), ", "))
		}
	}

	if dir := os.Getenv(engineconfig.HostsDirEnv); dir != "" {
		return []engineconfig.Engine{engineconfig.HostsDir(dir, "")}, nil
	}

	if len(names) == 0 {
		for _, name := range engineNames() {
			partOfDocker := name == "containerd" && slices.Contains(names, "docker")
			if engineconfig.IsInstalled(name) && !partOfDocker {
				names = append(names, name)
			}
		}
	}

	return slices.DeleteFunc(engineconfig.Engines(), func(e engineconfig.Engine) bool {
		return !slices.Contains(names, e.Name)
	}), nil
}

// runDoctor runs the p2pctl doctor checks and prints results as they become available.
func (a *app) runDoctor(ctx context.Context, engines []engineconfig.Engine, image string) error {
	n, err := a.client.Node(ctx, a.queryTimeout())
	if _, isDown := errors.AsType[*adminclient.UnreachableError](err); isDown {
		return cmp.Or(a.diagnoseService(ctx), err)
	}
	if err != nil {
		return err
	}

	var all []doctor.Result
	report := func(results ...doctor.Result) {
		for _, r := range doctor.For(n, results) {
			all = append(all, r)
			if a.output != "json" {
				_, _ = io.WriteString(a.stdout, resultText(r, useColour(a.stdout)))
			}
		}
	}

	var probes adminapi.Probes
	var probing errgroup.Group
	probing.Go(func() (err error) {
		probes, err = a.client.Probe(ctx)
		return err
	})
	doctor.Host(ctx, n, engines, image, report)
	if err := probing.Wait(); err != nil {
		return err
	}

	if n, err = a.client.Node(ctx, a.queryTimeout()); err != nil { // the test pull may have changed the quota
		return err
	}
	catalog, err := a.client.CatalogStatus(ctx, a.queryTimeout())
	if err != nil {
		return err
	}

	report(doctor.Farm(n, probes, catalog)...)
	return cmp.Or(a.print(doctorResults{header, all}, ""), doctorExitError(all))
}

// diagnoseService prints possible reasons why p2pd.service is down. It does nothing if the service is not installed.
func (a *app) diagnoseService(ctx context.Context) error {
	state := engineconfig.ServiceState(ctx)
	if state == "" {
		return nil
	}

	results := []doctor.Result{{
		Check: "service",
		Level: doctor.Failed,
		Text:  "p2pd.service is " + state,
		Hint:  "see journalctl -u p2pd, and run sudo systemctl restart p2pd",
	}}

	problems, _ := a.serviceProblems(ctx, "ports") // report the service state even if this fails
	for _, p := range slices.DeleteFunc(problems, func(p configProblem) bool { return p.IsWarning }) {
		r := doctor.Result{Check: "config", Level: doctor.Failed}
		r.Text = strings.TrimSpace(configText([]configProblem{p}))
		if p.Source == portsSource {
			r.Check = "ports"
			r.Text = p.Text + " in " + nodeConfigFile()
		}
		results = append(results, r)
		results[0].Hint = "correct the following, and then run sudo systemctl restart p2pd"
	}

	var text strings.Builder
	for _, r := range results {
		text.WriteString(resultText(r, useColour(a.stdout)))
	}
	return a.print(doctorResults{header, results}, text.String())
}

type doctorResults struct {
	adminapi.Document
	Results []doctor.Result `json:"results"`
}

func resultText(r doctor.Result, colour bool) string {
	marks := map[doctor.Level]string{
		doctor.OK:      "√",
		doctor.Notice:  "•",
		doctor.Warning: "‼",
		doctor.Failed:  red("×", colour),
	}

	text := fmt.Sprintf("%s %-12s  %s\n", marks[r.Level], printable(r.Check), printable(r.Text))
	if r.Hint != "" {
		text += fmt.Sprintf("%16s→ %s\n", "", printable(r.Hint))
	}
	return text
}

// doctorExitError maps results to an exit code: exitFailed if any check failed, or exitDegraded for warnings only.
func doctorExitError(results []doctor.Result) error {
	has := func(level doctor.Level) bool {
		return slices.ContainsFunc(results, func(r doctor.Result) bool { return r.Level == level })
	}
	if has(doctor.Failed) {
		return &exitError{code: exitFailed}
	}
	return degradedIf(has(doctor.Warning))
}
