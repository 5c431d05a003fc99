package main

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

func newTrust(a *app) *cobra.Command {
	return newGroup("trust", "Show or replace the farm's CA", "", newRotateCA(a), &cobra.Command{
		Use:   "ca",
		Short: "Print the certificate of the farm's CA as PEM",
		Long: `p2pctl trust ca prints the certificate of the farm's CA. If registry.tls.mode is
farm, engines on hosts without a node need it to trust the farm's registries:

  p2pctl trust ca > /etc/docker/certs.d/registry.lan:5000/ca.crt

Install it for the names of these registries only, and not as a CA of the whole
host: every trusted node of the farm can get a certificate for any name.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			ca, err := a.client.FarmCA(ctx, a.timeout)
			if err != nil {
				return err
			}
			return a.print(ca, ca.PEM)
		}),
	})
}

func newRotateCA(a *app) *cobra.Command {
	file := ""
	cmd := &cobra.Command{
		Use:   "rotate-ca",
		Short: "Replace the farm's CA, after a voter was stolen",
		Long: `p2pctl trust rotate-ca replaces the farm's CA while the farm runs. Do this after the
disk of a catalog voter was stolen: it has the key of the CA, with which the thief can
create certificates for any node. Revoke the stolen node first.

The command needs the farm's root key, which p2pctl init has named, and a node that is a
voter. The root key is not sent to the node. All members get new certificates within
seconds. Then the old CA becomes void, after ten minutes at the latest. Nodes that are
off renew their certificates when they start. All join tokens are deleted. Engines that
trust the farm's registries need the new certificate: p2pctl trust ca prints it.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.rotateCA(ctx, file) }),
	}
	cmd.Flags().StringVar(&file, "root-key", "", "file with the farm's root key")
	_ = cmd.MarkFlagRequired("root-key")
	return cmd
}

// rotateCA replaces the farm's CA. file has the farm's root key. It fails when the file cannot be read or belongs to
// another farm, and when the node at a.client does not answer, is no voter, or refuses.
func (a *app) rotateCA(ctx context.Context, file string) error {
	text, err := os.ReadFile(file)
	if err != nil {
		return fmt.Errorf("root key: %w", err)
	}
	key, err := pki.ParseRootKey(text)
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	stop := a.progress("replacing the CA", nil)
	defer stop()
	lists, err := a.client.NewCA(ctx)
	if err != nil {
		return err
	}
	for i, l := range lists.Lists {
		if lists.Lists[i], err = key.Sign(l); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	s, err := a.client.ReplaceCA(ctx, lists)
	if err != nil {
		return err
	}
	stop()
	if err := a.print(s, trustText("the farm has a new CA, and all members get new certificates", s)); err != nil {
		return err
	}
	a.inform("these nodes are trusted: %s", strings.Join(s.Trusted, ", "))
	a.inform("whoever had the old CA may have added nodes: revoke those in p2pctl node ls that you do not know")
	return nil
}
