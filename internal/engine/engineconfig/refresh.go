package engineconfig

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

// savedSettings describes the last successful setup. Refresh runs as root without supervision, so it uses these
// settings, and queries neither the node nor an engine. A query would also start a Docker that is being stopped.
type savedSettings struct {
	Address      string   `json:"address"`
	Registries   []string `json:"registries"`
	ExplicitURL  []string `json:"explicit_url,omitempty"`
	HostedPrefix string   `json:"hosted_prefix,omitempty"`
	LacksTLS     bool     `json:"lacks_tls,omitempty"`
	SkipsHub     bool     `json:"skips_hub,omitempty"`
	// Docker holds the facts about dockerd that its files do not show. It is nil for other engines.
	Docker *dockerInfo `json:"docker,omitempty"`
	// DockerFiles is the checksum of Docker's files when a refresh last found nothing to do.
	DockerFiles string `json:"docker_files,omitempty"`
	// Checksums holds the checksum of each derived file as setup or Refresh left it. It omits missing files.
	Checksums map[string]string `json:"checksums"`
}

// currentSettings returns the settings to save after a setup with m, or nil if the engine has no files to refresh.
func (e Engine) currentSettings(ctx context.Context, m Mirror) (*savedSettings, error) {
	if e.IsHostsDir { // the pod runs setup whenever it starts
		return nil, nil
	}

	s := &savedSettings{
		Address:      m.Address,
		Registries:   m.all(),
		ExplicitURL:  m.ExplicitURL,
		HostedPrefix: m.HostedPrefix,
		LacksTLS:     m.LacksTLS,
		SkipsHub:     m.skipsDockerHub,
		Checksums:    map[string]string{},
	}
	for _, x := range m.kept { // a refresh adds the node once the mirror is gone, unless that needs daemon.json
		isDockerHub := e.Name == "docker" && x.Registry == oci.DockerHub
		if !isDockerHub && !strings.Contains(x.Registry, "/") {
			s.Registries = append(s.Registries, x.Registry)
		}
	}
	if e.Name == "docker" {
		info, err := e.queryDocker(ctx, e)
		if err != nil || info.isSnap() {
			return nil, err
		}
		s.Docker = info.withoutFileSettings(e)
	}

	changes, err := s.plan(ctx, e)
	for _, c := range changes {
		if c.Before.Exists {
			s.Checksums[c.Path] = checksum(c.Before)
		}
	}
	return s, err
}

// withoutFileSettings returns the parts of i that affect Plan, except for the settings that come from daemon.json.
func (i dockerInfo) withoutFileSettings(e Engine) *dockerInfo {
	facts := &dockerInfo{ServerVersion: i.ServerVersion, DriverStatus: i.DriverStatus}
	if i.HTTPSProxy == proxyURL {
		facts.HTTPSProxy = i.HTTPSProxy
		facts.NoProxy = i.NoProxy
	}

	file, _ := read(filepath.Join(e.Dir, daemonFile))
	if listed, _ := daemonInsecure(file.Text); listed == nil { // dockerd accepts either the setting or the flags
		facts.RegistryConfig.InsecureRegistryCIDRs = i.RegistryConfig.InsecureRegistryCIDRs
		facts.RegistryConfig.IndexConfigs = i.RegistryConfig.IndexConfigs
	}
	return facts
}

// dockerChecksum changes whenever one of Docker's files does. Planning for Docker may need DNS, so Refresh does so only
// after a change. Otherwise, a forged answer would get a new chance to weaken the files every minute.
func dockerChecksum(e Engine) string {
	paths, _ := filepath.Glob(filepath.Join(dockerHostsDir(e), "*", "*"))
	sum := sha256.New()
	for _, path := range append(paths, filepath.Join(e.Dir, daemonFile)) {
		file, _ := read(path) // Plan reports errors
		_, _ = fmt.Fprintln(sum, path, checksum(file))
	}
	return fmt.Sprintf("%x", sum.Sum(nil))
}

func checksum(file Content) string {
	if !file.Exists {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256([]byte(file.Text)))
}

// plan returns a change, which may leave the file as it is, for each file that setup derives from the operator's
// settings. Every registry is optional, so that these settings take precedence.
func (s *savedSettings) plan(ctx context.Context, e Engine) ([]Change, error) {
	m := Mirror{
		Address:        s.Address,
		Builtin:        s.Registries,
		ExplicitURL:    s.ExplicitURL,
		HostedPrefix:   s.HostedPrefix,
		LacksTLS:       s.LacksTLS,
		skipsDockerHub: s.SkipsHub,
		skipsHubHost:   !slices.Contains(s.Registries, oci.DockerHubHost),
		isRefresh:      true,
	}
	if err := m.Validate(); err != nil {
		return nil, inFile(e.recordPath(), err)
	}

	e.Hosted = false
	if e.Name == "docker" {
		if s.Docker == nil {
			return nil, nil
		}
		e.queryDocker = func(context.Context, Engine) (dockerInfo, error) { return *s.Docker, nil }
	}

	changes, err := e.planAll(ctx, m)
	return slices.DeleteFunc(changes, func(c Change) bool {
		return filepath.Base(c.Path) != hostsFile && !isOwnDropIn(c.Path) && c.Path != signaturesFileOf(e)
	}), err
}

// Refresh updates the files that setup derived from the operator's settings, so that they do not override settings that
// were added later. It returns the changes that it made, and does nothing unless the engine is set up. It never changes
// or restores a file that another program has edited or deleted. The caller must hold the lock; see TryLock.
func (e Engine) Refresh(ctx context.Context) ([]Change, error) {
	r, _, err := e.readRecord()
	s := r.Settings
	if err != nil || s == nil {
		return nil, err
	}

	dockerFiles := ""
	if s.Docker != nil {
		if dockerFiles = dockerChecksum(e); dockerFiles == s.DockerFiles {
			return nil, nil
		}
	}

	changes, err := s.plan(ctx, e)
	if err != nil {
		return nil, err
	}
	changes = slices.DeleteFunc(changes, func(c Change) bool {
		return c.Before == c.After || checksum(c.Before) != s.Checksums[c.Path]
	})

	// Write the undo record first, so that Undo works after a crash.
	saved, err := e.planRecord(changes)
	if err == nil {
		_, err = writeAll([]Change{saved})
	}
	if err != nil {
		return nil, err
	}

	written, err := writeAll(changes)
	for _, c := range written {
		s.Checksums[c.Path] = checksum(c.After)
	}
	s.DockerFiles = ""
	if len(changes) == 0 {
		s.DockerFiles = dockerFiles
	}

	err = errors.Join(err, e.updateRecord(func(r *record) { r.Settings = s }))
	if len(written) > 0 && e.reloadOthers != nil {
		err = errors.Join(err, e.reloadOthers(ctx))
	}
	return written, err
}

const lockPath = "/run/pullonce-setup.lock"

// Lock prevents refreshes until unlock is called. It does not exclude other setups, which may be waiting for input.
func Lock() (unlock func()) {
	unlock, _ = lock(unix.LOCK_SH) // fails in a pod and for users other than root, where no refresh can interfere
	return unlock
}

// TryLock takes the lock for a refresh. isLocked is false while a setup is running, which may be waiting for the unit
// that runs the refresh. The caller must call unlock in any case.
func TryLock() (unlock func(), isLocked bool, err error) {
	unlock, err = lock(unix.LOCK_EX | unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		return unlock, false, nil
	}
	return unlock, err == nil, err
}

func lock(how int) (unlock func(), err error) {
	f, err := os.OpenFile(lockPath, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return func() {}, err
	}
	return func() { _ = f.Close() }, unix.Flock(int(f.Fd()), how)
}

// StartRefreshes starts the package's units that run Refresh and RefreshName. They also start at each boot.
func StartRefreshes(ctx context.Context) {
	if filestat.Exists("/usr/lib/systemd/system/p2pd-setup.timer") {
		// Ignore errors, because a unit may be masked, and systemd is not running during a machine image build.
		_, _ = output(ctx, "systemctl", "start", "--no-block", "p2pd-setup.timer", "p2pd-hosts.service")
	}
}
