package netfarm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/test/process"
)

// cgroupDirs are the places of the cgroups that systemd in a machine needs, where the kernel has them: with cgroup v2
// alone the first one, and otherwise the others.
var cgroupDirs = []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"}

// machineScript boots the system in directory $2. What the system writes is in memory below $1, and is gone when it
// ends. The other arguments are its cgroups, and then those of systemd-nspawn. That program ends with code 133 when the
// system reboots.
const machineScript = `set -e
dir=$1 system=$2
shift 2
mount -t tmpfs tmpfs "$dir"
mkdir "$dir/new" "$dir/work" "$dir/root" "$dir/run"
mount -t overlay -o "lowerdir=$system,upperdir=$dir/new,workdir=$dir/work" overlay "$dir/root"
mount --bind "$dir/run" /run
while [ "$1" != -- ]; do mkdir "$1"; echo $$ >"$1/cgroup.procs"; shift; done
shift
until setpriv --pdeathsig KILL systemd-nspawn --directory="$dir/root" "$@"; do [ $? = 133 ]; done`

// A Machine is a Linux system with a running systemd on a host.
type Machine struct {
	*process.Process

	host *Host
}

// StartMachine boots the system in a directory, which debootstrap has made, and waits until systemd has started all
// services. The machine has the network of the host. The directory itself does not change. binds maps paths in the
// machine to directories of this machine, which it can read. Only /disk is on a real file system. The machine can
// reboot. It needs systemd-nspawn, nsenter and setpriv.
func (h *Host) StartMachine(ctx context.Context, system string, binds map[string]string) (*Machine, error) {
	dir, disk := filepath.Join(h.dir, "machine"), filepath.Join(h.dir, "disk")
	if err := errors.Join(os.Mkdir(dir, 0o755), os.Mkdir(disk, 0o755)); err != nil {
		return nil, err
	}
	args := []string{"sh", "-c", machineScript, "machine", dir, system}
	for _, parent := range cgroupDirs {
		if _, err := os.Stat(filepath.Join(parent, "cgroup.procs")); err == nil {
			args = append(args, filepath.Join(parent, h.namespace))
		}
	}
	args = append(args, "--", "--boot", "--quiet", "--console=pipe", "--register=no", "--keep-unit",
		"--resolv-conf=off", "--machine="+h.name)
	args = append(args, "--bind="+disk+":/disk", "--capability=CAP_NET_ADMIN") // Docker needs it to run a container
	for to, from := range binds {
		args = append(args, "--bind-ro="+from+":"+to)
	}
	m := &Machine{host: h}
	var err error
	m.Process, err = h.start(Spec{Name: "machine", Args: args}, nil)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, readyLimit)
	defer cancel()
	if err := m.Poll(ctx, func(ctx context.Context) error {
		state, err := m.Run(ctx, "systemctl is-system-running --wait || true")
		if err == nil && !slices.Contains([]string{"running", "degraded"}, strings.TrimSpace(state)) {
			err = fmt.Errorf("systemd is %s", state)
		}
		return err
	}); err != nil {
		m.Kill()
		return nil, fmt.Errorf("boot a machine on %s: %w\n%s", h.name, err, m.Log())
	}
	return m, nil
}

// Run runs a shell script as root in the machine, and returns its stdout. The error has its stderr.
func (m *Machine) Run(ctx context.Context, script string) (string, error) {
	pid, err := m.firstProcess()
	if err != nil {
		return "", err
	}
	// A shell forks in place of nsenter, which would stop for good when its child is stopped. systemd stops all
	// processes during a reboot, and the reboot hangs until each has been reaped.
	return m.host.Run(ctx, Spec{Name: "run", Args: []string{
		"nsenter", "--target", strconv.Itoa(pid), "--mount", "--uts", "--ipc", "--pid", "--root", "--wd", "--no-fork",
		"sh", "-c", `"$@"; exit`, "parent",
		"env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "DEBIAN_FRONTEND=noninteractive", "sh", "-c",
		script,
	}})
}

// firstProcess returns the ID that the machine's systemd has outside of the machine.
func (m *Machine) firstProcess() (int, error) {
	nspawn, err := onlyChild(m.PID())
	if err != nil {
		return 0, err
	}
	return onlyChild(nspawn)
}

func onlyChild(pid int) (int, error) {
	raw, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", pid))
	if err != nil {
		return 0, err
	}
	children := strings.Fields(string(raw))
	if len(children) != 1 {
		return 0, errors.New("systemd has not started yet")
	}
	return strconv.Atoi(children[0])
}

// removeCgroups removes the cgroups with a name, as soon as they have no processes.
func removeCgroups(ctx context.Context, name string) error {
	cgroups, _ := filepath.Glob("/sys/fs/cgroup/*/" + name) // in the hierarchies of version 1
	for _, parent := range cgroupDirs {
		cgroups = append(cgroups, filepath.Join(parent, name))
	}
	return RemoveCgroups(ctx, cgroups...)
}

// Cgroup returns the parent cgroup for the host's containers. Farm.Close removes it.
func (h *Host) Cgroup() string { return "/" + h.namespace }

// RemoveCgroups removes the directories of cgroups and of their children, as soon as they have no processes.
func RemoveCgroups(ctx context.Context, cgroups ...string) error {
	return process.Poll(ctx, func(context.Context) error {
		var errs []error
		for _, cgroup := range cgroups {
			var dirs []string
			_ = filepath.WalkDir(cgroup, func(path string, entry os.DirEntry, err error) error {
				if err == nil && entry.IsDir() {
					dirs = append(dirs, path)
				}
				return nil
			})
			for _, dir := range slices.Backward(dirs) { // the inner ones first
				errs = append(errs, os.Remove(dir))
			}
		}
		return errors.Join(errs...)
	})
}
