package netfarm

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// firstAddress is the address of the first host in every farm.
var firstAddress = netip.MustParseAddr("10.77.0.1")

const (
	addressBits  = 24
	maxHosts     = 200
	closeTimeout = 3 * time.Minute
	// readyTimeout is how long a program may take to become ready. It is generous, to allow for busy machines.
	readyTimeout = 3 * time.Minute
)

// farmCount counts the farms created by this process, to give each a unique name.
var farmCount atomic.Int64

// Config specifies where a farm stores its files. The zero value is valid.
type Config struct {
	// Dir is the directory in which the farm creates its own subdirectory. The default is os.TempDir(). Keep the path
	// short, because unix socket paths are limited to 107 bytes.
	Dir string
	// Keep prevents Close from removing the farm's files.
	Keep bool
	// Programs is an optional directory that all hosts search for programs before the system's directories.
	Programs string
}

// A Farm is a set of hosts that can reach each other.
type Farm struct {
	name     string
	dir      string
	keep     bool
	programs string

	mu     sync.Mutex
	hosts  []*Host
	closed bool
}

// New creates a farm with no hosts. It also removes farms left behind by killed processes. It returns an error if a
// prerequisite is missing (see CheckPrerequisites) or a namespace cannot be created.
func New(ctx context.Context, cfg Config) (*Farm, error) {
	if err := CheckPrerequisites(); err != nil {
		return nil, err
	}
	if cfg.Dir == "" {
		cfg.Dir = os.TempDir()
	}

	owner, err := processName(os.Getpid())
	if err != nil {
		return nil, fmt.Errorf("generate farm name: %w", err)
	}
	removeAbandoned(ctx, cfg.Dir)

	f := &Farm{name: fmt.Sprintf("%s%s-%d", namePrefix, owner, farmCount.Add(1)), keep: cfg.Keep}
	f.programs = cfg.Programs
	f.dir = filepath.Join(cfg.Dir, f.name)
	if err := os.Mkdir(f.dir, 0o755); err != nil {
		return nil, fmt.Errorf("create the farm's directory: %w", err)
	}

	if err := f.addBridge(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("create the farm's bridge: %w", err), f.Close())
	}
	return f, nil
}

// Dir returns the directory that contains the farm's files. Close removes it unless Config.Keep is set.
func (f *Farm) Dir() string { return f.dir }

// CAFile returns the path of a PEM file that contains the certificates of all mock registries started so far. Programs
// on the hosts run with SSL_CERT_FILE set to this path.
func (f *Farm) CAFile() string { return filepath.Join(f.dir, "ca.pem") }

// Hosts returns the hosts in the order in which they were added.
func (f *Farm) Hosts() []*Host {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.hosts)
}

// AddHost adds a host. The name must be short, alphanumeric and unique within the farm. AddHost fails when the farm is
// closed or has 200 hosts.
func (f *Farm) AddHost(ctx context.Context, name string, link NetworkLink) (*Host, error) {
	h, err := f.newHost(name)
	if err == nil {
		err = h.open(ctx, link)
	}
	if err != nil {
		return nil, fmt.Errorf("add host %s: %w", name, err)
	}
	return h, nil
}

// newHost adds a Host to the farm without creating its network. Registering it first lets Close clean up if network
// setup fails.
func (f *Farm) newHost(name string) (*Host, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	switch {
	case f.closed:
		return nil, errors.New("the farm is closed")
	case len(f.hosts) == maxHosts:
		return nil, fmt.Errorf("farm has reached the limit of %d hosts", maxHosts)
	case slices.ContainsFunc(f.hosts, func(h *Host) bool { return h.name == name }):
		return nil, errors.New("host name is already in use")
	}

	addr := firstAddress
	for range f.hosts {
		addr = addr.Next()
	}
	h := &Host{
		farm:      f,
		name:      name,
		addr:      addr,
		namespace: f.name + "-" + name,
		port:      fmt.Sprintf("port%d", len(f.hosts)+1),
		dir:       filepath.Join(f.dir, name),
	}
	h.admin = sync.OnceValues(h.newAdmin)
	f.hosts = append(f.hosts, h)
	return h, nil
}

// Close kills all programs on the hosts, and removes the hosts and the files. It is idempotent.
func (f *Farm) Close() error {
	f.mu.Lock()
	f.closed = true
	hosts := f.hosts
	f.hosts = nil
	f.mu.Unlock()

	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	errs := make([]error, len(hosts))
	var group sync.WaitGroup
	for i, h := range hosts {
		group.Go(func() { errs[i] = h.close(ctx) })
	}
	group.Wait()

	errs = append(errs, removeNamespace(ctx, f.bridgeNamespace()))
	if !f.keep {
		errs = append(errs, os.RemoveAll(f.dir))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("close farm %s: %w", f.name, err)
	}
	return nil
}
