package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/kube"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// imageUser is p2pd's UID and GID in the container image.
	imageUser = 65532
	// kubeAPITimeout limits how long a starting pod tries to access its Node's labels through the Kubernetes API. After
	// the timeout, the pod starts anyway.
	kubeAPITimeout = 30 * time.Second
	// cleanupTimeout is how long an uninstall waits for cleanup to finish on all nodes, some of which may be down.
	cleanupTimeout = 2 * time.Minute
	retryInterval  = 500 * time.Millisecond
)

// newKube returns the hidden commands that the Helm chart's pods run. They are part of p2pctl because the image has no
// shell.
func newKube(a *app) *cobra.Command {
	group := newGroup("kube", "Internal commands for the Helm chart", "The Helm chart's pods run these commands.",
		newKubePrepare(a), newKubePrepareBackup(a), newKubeUntaint(a),
		&cobra.Command{
			Use:   "tokens SERVER-SECRET AGENT-SECRET",
			Short: "Generate the farm's tokens if their Secrets do not exist yet",
			Args:  cobra.ExactArgs(2),
			RunE: a.command(func(ctx context.Context, args []string) error {
				return makeTokenSecrets(ctx, args[0], args[1])
			}),
		},
		&cobra.Command{
			Use:   "clean DIR",
			Short: "Delete an agent's data directory",
			Args:  cobra.ExactArgs(1),
			RunE:  a.command(func(_ context.Context, args []string) error { return os.RemoveAll(args[0]) }),
		},
		&cobra.Command{
			Use:   "idle",
			Short: "Keep a DaemonSet pod running until it receives a signal",
			Args:  cobra.NoArgs,
			Run:   func(cmd *cobra.Command, _ []string) { <-cmd.Context().Done() },
		},
		&cobra.Command{
			Use:   "await DAEMONSET",
			Short: "Wait until a DaemonSet has finished cleanup on all running nodes",
			Args:  cobra.ExactArgs(1),
			RunE:  a.command(func(ctx context.Context, args []string) error { return a.awaitDaemonSet(ctx, args[0]) }),
		})

	for _, cmd := range append(group.Commands(), group) {
		cmd.Hidden = true
	}
	return group
}

func openKube() (*kube.Client, error) {
	return kube.Open(net.JoinHostPort(os.Getenv(kube.HostEnv), os.Getenv("KUBERNETES_SERVICE_PORT")), kube.AccountDir)
}

// retryFor calls the try function repeatedly until it succeeds or the time limit expires. It returns the last error.
func retryFor(ctx context.Context, limit time.Duration, try func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		err := try(ctx)
		if err == nil || sleep.For(ctx, retryInterval) != nil {
			return err
		}
	}
}

// makeTokenSecrets is the Kubernetes equivalent of p2pctl init. It creates the token Secrets if they are missing, and
// checks that both tokens belong to the same farm.
func makeTokenSecrets(ctx context.Context, serverSecret, agentSecret string) error {
	client, err := openKube()
	if err != nil {
		return err
	}

	_, serverErr := client.Token(ctx, serverSecret)
	_, agentErr := client.Token(ctx, agentSecret)
	if errors.Is(serverErr, kube.ErrNotFound) && agentErr == nil {
		return fmt.Errorf(
			"the Secret %s exists, but the matching Secret %s is missing: restore the missing Secret, or delete both",
			agentSecret, serverSecret)
	}

	server, err := loadOrCreateTokenSecret(ctx, client, serverSecret, token.NewSecret().ServerToken())
	if err != nil {
		return err
	}
	if !server.IsServer() {
		return fmt.Errorf("the Secret %s does not contain a server token", serverSecret)
	}

	agent, err := loadOrCreateTokenSecret(ctx, client, agentSecret, server.Secret().NewAgentToken(time.Time{}))
	if err != nil {
		return err
	}
	if agent.IsServer() || agent.Farm() != server.Farm() {
		return fmt.Errorf("the Secret %s has no agent token for the same farm as %s: delete the agent Secret so "+
			"that a new token can be generated",
			agentSecret, serverSecret)
	}

	return nil
}

// loadOrCreateTokenSecret returns the token stored in the named Secret. If the Secret does not exist, it is created
// with the supplied token.
func loadOrCreateTokenSecret(
	ctx context.Context, client *kube.Client, secret string, fresh token.Token,
) (token.Token, error) {
	text, err := client.Token(ctx, secret)
	if errors.Is(err, kube.ErrNotFound) {
		return fresh, client.CreateToken(ctx, secret, fresh.Text())
	}
	if err != nil {
		return token.Token{}, err
	}

	kept, err := token.Parse(text)
	if err != nil {
		return token.Token{}, fmt.Errorf(`read the "token" key in the Secret %s: %w`, secret, err)
	}
	return kept, nil
}

func newKubeUntaint(a *app) *cobra.Command {
	wait := time.Minute
	cmd := &cobra.Command{
		Use: "untaint NODE KEY",
		Short: "Remove a Node's taint once the agent at --address is ready, then keep " +
			"running until stopped",
		Args: cobra.ExactArgs(2),
		RunE: a.command(func(ctx context.Context, args []string) error {
			node, key := args[0], args[1]
			client, err := openKube()
			if err != nil {
				return err
			}

			if err := retryFor(ctx, wait, a.checkReady); err != nil {
				a.inform("the agent is not ready, so pods might pull directly from the upstream registries: %v", err)
			}

			// Exit after a minute of errors to make the failure visible. The kubelet then restarts the container.
			err = retryFor(ctx, time.Minute, func(ctx context.Context) error {
				return client.RemoveTaint(ctx, node, key)
			})
			if err != nil {
				return err
			}

			a.inform("node %s no longer has the taint %s", node, key)
			<-ctx.Done()
			return nil
		}),
	}

	cmd.Flags().DurationVar(&wait, "ready-timeout", wait,
		"time after which the taint is removed even if the agent is not ready")
	return cmd
}

func (a *app) checkReady(ctx context.Context) error {
	url := a.address + "/readyz"
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
	if err != nil {
		return err
	}

	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	_ = response.Body.Close()

	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s returned %s", url, response.Status)
	}
	return nil
}

// awaitDaemonSet waits up to cleanupTimeout for the DaemonSet's pods to become ready. On timeout, it prints a message
// but returns nil, because an offline node must not block the uninstall.
func (a *app) awaitDaemonSet(ctx context.Context, name string) error {
	client, err := openKube()
	if err != nil {
		return err
	}

	err = retryFor(ctx, cleanupTimeout, func(ctx context.Context) error {
		return client.CheckDaemonSet(ctx, name)
	})
	if err != nil {
		a.inform("cleanup did not finish on some nodes: %v", err)
	}
	return nil
}
