// Command browser starts a farm and a mock Docker Hub, and runs a Node.js script from dashboard/web/test against them.
// It passes their addresses as JSON in the FARM environment variable.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http/httptest"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

// settings lets the nodes warm one private repository. Its parameters are the upstream's URL and a password file.
const settings = `
upstreams:
  docker.io:
    url: %q
    credentials: [{match: shop/ledger, username: ann, password_file: %q}]
`

// options holds the values of the flags.
type options struct {
	servers, agents int
	megabytes       int64
	limit           string
	names           string
	programs        string
}

func main() {
	var o options
	flag.IntVar(&o.servers, "nodes", 3, "number of servers")
	flag.IntVar(&o.agents, "agents", 0, "number of agents")
	flag.Int64Var(&o.megabytes, "mb", 24, "size of the image shop/api:2.4, in MB")
	flag.StringVar(&o.limit, "limit", "", "limits.peer_download of the last node, so that there is a slow host to show")
	flag.StringVar(&o.names, "names", "web-%d", "format of the host names")
	flag.StringVar(&o.programs, "programs", "bin", "directory with p2pd, p2pctl and p2pengine")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, flag.Arg(0), o)
	if stop(); err != nil {
		fmt.Fprintln(os.Stderr, "browser:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, script string, o options) error {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Minute)
	defer cancel()

	dir, err := os.MkdirTemp("", "pullonce-browser-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()

	upstream, err := hub.Start(hub.Config{
		AdminListen: "127.0.0.1:0",
		PullLimit:   100,
		Users:       map[string]string{"ann": "secret"},
		Private:     map[string][]string{"shop/billing": {"ann"}, "shop/ledger": {"ann"}},
	})
	if err != nil {
		return err
	}
	defer func() { _ = upstream.Close() }()

	password := filepath.Join(dir, "password")
	err = errors.Join(os.WriteFile(password, []byte("secret"), 0o600), addImages(upstream, dir, o.megabytes*1e6/100))
	if err != nil {
		return err
	}

	farm, err := procfarm.New(procfarm.Config{
		Program:  filepath.Join(o.programs, "p2pd"),
		Dir:      dir,
		Nodes:    o.servers,
		Agents:   o.agents,
		Settings: fmt.Sprintf(settings, upstream.URL(), password),
		Network:  83,
	})
	if err != nil {
		return err
	}
	defer func() { _ = farm.Close() }()

	if err := startNodes(ctx, farm, o.names); err != nil {
		return err
	}
	if slow := farm.Nodes[len(farm.Nodes)-1]; o.limit != "" {
		err := errors.Join(slow.Stop(), slow.Start("P2PD_LIMITS_PEER_DOWNLOAD="+o.limit), farm.Settle(ctx))
		if err != nil {
			return err
		}
	}

	control := httptest.NewServer((&controller{farm: farm, upstream: upstream, dir: dir}).handler())
	defer control.Close()

	var described []map[string]any
	for _, n := range farm.Nodes {
		admin, token := n.AdminAccess()
		described = append(described, map[string]any{
			"name":     n.HostName,
			"admin":    admin,
			"token":    token,
			"socket":   n.Admin().Address(),
			"registry": n.Registry,
			"pid":      n.PID(),
			"dir":      n.Dir,
		})
	}
	raw, err := json.Marshal(map[string]any{
		"hub":          upstream.AdminURL(),
		"tokenService": upstream.TokenURL(),
		"nodes":        described,
		"control":      control.URL,
		"programs":     o.programs,
	})
	if err != nil {
		return err
	}

	cmd := exec.CommandContext(ctx, "node", script)
	cmd.Env = append(os.Environ(), "FARM="+string(raw))
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr

	// Send SIGINT so that the script can close its browser.
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	cmd.WaitDelay = time.Minute
	return cmd.Run()
}

// addImages populates the upstream with the images that the test scripts use. Layer sizes are multiples of unit, which
// is in bytes. The largest image totals 100 units.
func addImages(upstream *hub.Hub, dir string, unit int64) error {
	for seed, i := range []struct {
		repo, tag string
		sizes     []int64
	}{
		{"shop/api", "2.4", []int64{12 * unit, 34 * unit, 8 * unit, 26 * unit, 20 * unit}},
		{"library/redis", "8", []int64{4 * unit, 2 * unit}},
		{"shop/billing", "1", []int64{unit}},
	} {
		image, err := images.Random(dir, uint64(100*seed), i.sizes...)
		if err == nil {
			err = image.AddTo(upstream, i.repo, i.tag)
		}
		if err != nil {
			return err
		}
	}

	return nil
}

func startNodes(ctx context.Context, farm *procfarm.Farm, names string) error {
	for i, n := range farm.Nodes {
		n.HostName = fmt.Sprintf(names, i+1)
		if err := n.Start(); err != nil {
			return err
		}
	}
	return farm.Settle(ctx)
}
