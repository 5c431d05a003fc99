package netfarm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/test/process"
)

// enterScript sets up a program's bind mounts and then execs it. Its arguments are pairs of source and target paths,
// followed by "--" and the command line.
const enterScript = `set -e
mount --make-rslave /
if [ "$1" = own-pids ]; then mount -t proc proc /proc; shift; fi
while [ "$1" != -- ]; do mount --bind "$1" "$2"; shift 2; done
shift
exec "$@"`

// A Spec describes a program to run on a host.
type Spec struct {
	Name string   // log file prefix; defaults to the program's name
	Args []string // the program and its arguments
	// Env lists additional environment variables. By default, only PATH, HOME, TMPDIR and SSL_CERT_FILE are set. HOME
	// and TMPDIR are the host's directory, and SSL_CERT_FILE is Farm.CAFile.
	Env []string
	// Binds maps mount points to local files or directories. The mounts are visible only to this program.
	Binds map[string]string
	// Files are inherited as file descriptors, starting at 3.
	Files []*os.File
	// OwnPIDs runs the program in its own PID namespace, so that its descendants are killed when it exits. Set it for
	// container engines.
	OwnPIDs bool
	// Ready is polled until it returns nil. If Ready is nil, the program is considered ready immediately.
	Ready func(context.Context) error
}

func (s Spec) name() string {
	if s.Name != "" || len(s.Args) == 0 {
		return s.Name
	}
	return filepath.Base(s.Args[0])
}

// Start starts a program and waits until it is ready. If the program exits first or is not ready within 3 minutes,
// Start returns an error with the tail of its log. Farm.Close kills the program.
func (h *Host) Start(ctx context.Context, spec Spec) (*process.Process, error) {
	p, err := h.start(spec, nil)
	if err != nil {
		return nil, fmt.Errorf("start %s on %s: %w", spec.name(), h.name, err)
	}
	if spec.Ready == nil {
		return p, nil
	}

	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	if err := p.Poll(ctx, spec.Ready); err != nil {
		p.Kill()
		return nil, fmt.Errorf("%s on %s is not ready: %w\n%s", spec.name(), h.name, err, p.Log())
	}
	return p, nil
}

// Run runs a program to completion and returns its stdout. The program is killed if ctx is done first. Any error
// includes the program's stderr.
func (h *Host) Run(ctx context.Context, spec Spec) (string, error) {
	var stdout strings.Builder
	p, err := h.start(spec, &stdout)
	if err == nil {
		if err = p.Wait(ctx); err != nil {
			p.Kill()
			err = fmt.Errorf("%w: %s", err, strings.TrimSpace(p.Log()))
		}
	}
	if err != nil {
		err = fmt.Errorf("%s on %s: %w", strings.Join(spec.Args, " "), h.name, err)
	}
	return stdout.String(), err
}

// start starts a program and logs its stderr. If stdout is nil, standard output is logged too.
func (h *Host) start(spec Spec, stdout io.Writer) (*process.Process, error) {
	if len(spec.Args) == 0 {
		return nil, errors.New("no program specified in Spec.Args")
	}

	log, err := os.CreateTemp(h.dir, spec.name()+".*.log")
	if err != nil {
		return nil, err
	}
	defer func() { _ = log.Close() }()
	if stdout == nil {
		stdout = log
	}

	cmd := exec.Command("/bin/sh", h.enterArgs(spec)...)
	cmd.Dir = h.dir
	cmd.Stdout = stdout
	cmd.Stderr = log
	cmd.ExtraFiles = spec.Files

	path := "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
	for _, dir := range []string{h.farm.programs, h.programs} {
		if dir != "" {
			path = dir + ":" + path
		}
	}
	cmd.Env = append([]string{"PATH=" + path, "HOME=" + h.dir, "TMPDIR=" + h.dir, "SSL_CERT_FILE=" + h.farm.CAFile()},
		spec.Env...)

	// Use a separate process group so that a terminal interrupt reaches only this process, which then closes the farm.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	isolate(cmd.SysProcAttr, spec.OwnPIDs)
	// Limit the wait for output, because orphaned children may keep stdout open.
	cmd.WaitDelay = time.Second

	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil, errors.New("the farm is closed")
	}
	if err := h.inside(cmd.Start); err != nil {
		return nil, err
	}

	p := process.Watch(cmd, spec.name()+" on "+h.name, log.Name())
	h.processes = append(h.processes, p)
	return p, nil
}

func (h *Host) enterArgs(spec Spec) []string {
	args := []string{"-c", enterScript, "enter"}
	if spec.OwnPIDs {
		args = append(args, "own-pids")
	}
	if h.etc != "" {
		args = append(args, h.etc, "/etc")
	}
	args = append(args, h.hostsFile(), "/etc/hosts")
	if h.resolvConf != "" {
		args = append(args, h.resolvConf, "/etc/resolv.conf")
	}
	for to, from := range spec.Binds {
		args = append(args, from, to)
	}
	return append(append(args, "--"), spec.Args...)
}
