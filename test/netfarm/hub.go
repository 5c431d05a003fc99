package netfarm

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"

	"github.com/pullonce/pullonce/test/hub"
)

// A mock registry listens on these ports. Clients expect the registry API on port 443.
const (
	registryPort = 443
	tokenPort    = 444
	cdnPort      = 445
)

// HubNames holds the host names of a mock registry, its token service and its CDN.
type HubNames struct{ Registry, Token, CDN string }

// DockerHub returns the host names of the real Docker Hub.
func DockerHub() HubNames {
	return HubNames{"registry-1.docker.io", "auth.docker.io", "production.cloudflare.docker.com"}
}

// OneName returns HubNames that use the same host name for all three servers.
func OneName(name string) HubNames { return HubNames{name, name, name} }

// At maps each name to the address of h, for use with Host.Resolve.
func (n HubNames) At(h *Host) map[string]netip.Addr {
	return map[string]netip.Addr{n.Registry: h.addr, n.Token: h.addr, n.CDN: h.addr}
}

// StartHub starts an in-process mock registry on h, at https://<names.Registry>. Call Host.Resolve on each client host
// so that the names resolve. Programs started afterwards trust the registry's certificate. Farm.Close stops the
// registry.
func (h *Host) StartHub(ctx context.Context, cfg hub.Config, names HubNames) (*hub.Hub, error) {
	started, err := h.startHub(ctx, cfg, names)
	if err != nil {
		return nil, fmt.Errorf("start the mock registry %s on %s: %w", names.Registry, h.name, err)
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	h.onClose = append(h.onClose, started.Close)
	return started, nil
}

func (h *Host) startHub(ctx context.Context, cfg hub.Config, names HubNames) (*hub.Hub, error) {
	config, caPEM, err := hub.SelfSigned(names.Registry, names.Token, names.CDN, h.addr.String())
	if err != nil {
		return nil, err
	}
	if err := h.farm.trust(caPEM); err != nil {
		return nil, err
	}

	cfg.TLS = config
	cfg.RegistryURL = "https://" + names.Registry
	cfg.AuthURL = fmt.Sprintf("https://%s:%d", names.Token, tokenPort)
	cfg.CDNURL = fmt.Sprintf("https://%s:%d", names.CDN, cdnPort)

	for port, listener := range map[int]*net.Listener{
		registryPort: &cfg.RegistryListener,
		tokenPort:    &cfg.AuthListener,
		cdnPort:      &cfg.CDNListener,
	} {
		if *listener, err = h.Listen(ctx, "tcp", fmt.Sprintf("0.0.0.0:%d", port)); err != nil {
			break
		}
	}
	if err != nil {
		return nil, errors.Join(err, closeAll(cfg.RegistryListener, cfg.AuthListener, cfg.CDNListener))
	}

	return hub.Start(cfg)
}

func closeAll(listeners ...net.Listener) error {
	var errs []error
	for _, l := range listeners {
		if l != nil {
			errs = append(errs, l.Close())
		}
	}
	return errors.Join(errs...)
}

// trust appends a certificate to CAFile.
func (f *Farm) trust(pem []byte) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	file, err := os.OpenFile(f.CAFile(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	_, err = file.Write(pem)
	return errors.Join(err, file.Close())
}
