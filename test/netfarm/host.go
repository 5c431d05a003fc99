package netfarm

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/test/process"
)

// A Host is a simulated machine with its own network namespace and directory. Farm.AddHost creates it, and Farm.Close
// removes it.
type Host struct {
	farm       *Farm
	name       string
	addr       netip.Addr
	namespace  string
	port       string // bridge side of the host's veth pair
	dir        string
	file       *os.File // namespace handle
	programs   string   // see UsePrograms
	etc        string   // directory to mount at /etc, or ""
	resolvConf string   // file to mount at /etc/resolv.conf, or ""
	admin      func() (*adminclient.Client, error)

	mu        sync.Mutex
	closed    bool
	processes []*process.Process
	onClose   []func() error
}

func (h *Host) open(ctx context.Context, link NetworkLink) error {
	if err := os.Mkdir(h.dir, 0o755); err != nil {
		return err
	}
	if err := addNamespace(ctx, h.namespace); err != nil {
		return err
	}

	file, err := os.Open(filepath.Join(namespaceDir, h.namespace))
	if err != nil {
		return err
	}
	h.file = file
	return errors.Join(h.connect(ctx, link), h.Resolve(nil))
}

// Name returns the host's name.
func (h *Host) Name() string { return h.name }

// Addr returns the host's address.
func (h *Host) Addr() netip.Addr { return h.addr }

// Dir returns the directory with the host's files.
func (h *Host) Dir() string { return h.dir }

// IP runs ip(8) commands, such as "link set lo up", on the host.
func (h *Host) IP(ctx context.Context, commands ...string) error {
	return ip(ctx, h.namespace, commands...)
}

// Attach connects two hosts with a veth pair, as an engine does for a container. The interface on h has the given name,
// and the interface on the other host is eth1. Neither is assigned an address.
func (h *Host) Attach(ctx context.Context, name string, other *Host) error {
	err := h.IP(ctx, fmt.Sprintf("link add %s up type veth peer name eth1 netns %s", name, other.namespace))
	if err != nil {
		return err
	}
	return other.IP(ctx, "link set eth1 up")
}

// UsePrograms prepends dir to the host's PATH, for example to select a specific engine version. Call it before starting
// any programs.
func (h *Host) UsePrograms(dir string) { h.programs = dir }

// CopyEtc gives the programs that start later on the host their own copy of /etc, and returns its path.
func (h *Host) CopyEtc(ctx context.Context) (string, error) {
	dir := filepath.Join(h.dir, "own-etc")
	if _, err := h.Run(ctx, Spec{Args: []string{"cp", "--archive", "/etc", dir}}); err != nil {
		return "", err
	}
	h.etc = dir
	return dir, nil
}

// Resolve writes the given names to the host's /etc/hosts, replacing any names from earlier calls. The change also
// affects running programs.
func (h *Host) Resolve(names map[string]netip.Addr) error {
	lines := make([]string, 0, len(names))
	for name, addr := range names {
		lines = append(lines, fmt.Sprintf("%s %s\n", addr, name))
	}
	slices.Sort(lines)
	text := fmt.Sprintf("127.0.0.1 localhost\n::1 localhost\n%s %s\n%s", h.addr, h.name, strings.Join(lines, ""))

	// Write in place, because running programs have this file bind-mounted over /etc/hosts.
	if err := os.WriteFile(h.hostsFile(), []byte(text), 0o644); err != nil {
		return fmt.Errorf("write /etc/hosts for %s: %w", h.name, err)
	}
	return nil
}

func (h *Host) hostsFile() string { return filepath.Join(h.dir, "hosts") }

func (h *Host) close(ctx context.Context) error {
	h.mu.Lock()
	h.closed = true
	processes := h.processes
	onClose := h.onClose
	h.mu.Unlock()

	var errs []error
	for _, p := range processes {
		p.Kill()
	}
	for _, cleanup := range onClose {
		errs = append(errs, cleanup())
	}

	errs = append(errs, removeNamespace(ctx, h.namespace))
	errs = append(errs, removeCgroups(ctx, h.namespace)) // left behind by a Machine or by containers
	if h.file != nil {
		_ = h.file.Close()
	}
	return errors.Join(errs...)
}
