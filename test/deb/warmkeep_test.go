//go:build system

package deb

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestAnsibleSetsWarmAndBackupOnlyOnServers(t *testing.T) {
	t.Parallel()
	const role = playbooks + "/roles/pullonce"
	tools := requireAnsible(t)
	dir := t.TempDir()
	inventory := filepath.Join(dir, "inventory")
	check(t, os.WriteFile(inventory, []byte("agent\n[pullonce_servers]\nserver\n"), 0o644))

	render := exec.CommandContext(t.Context(), filepath.Join(tools, "ansible"), "all", "-i", inventory, "-c", "local",
		"-e", "ansible_python_interpreter="+filepath.Join(tools, "python3"),
		"-e", "@"+role+"/defaults/main.yml",
		"-e", `{"pullonce_warm_keep": ["nginx:1"], "pullonce_backup_dir": "/mnt/backup"}`,
		"-m", "template", "-a", "src="+role+"/templates/p2pd.yaml.j2 dest="+dir+"/{{inventory_hostname}}")
	render.Env = append(os.Environ(), "HOME="+t.TempDir(), "LC_ALL=C.UTF-8")
	if out, err := render.CombinedOutput(); err != nil {
		t.Fatalf("ansible: %v\n%s", err, out)
	}

	for host, want := range map[string]bool{"server": true, "agent": false} {
		config, err := os.ReadFile(filepath.Join(dir, host))
		check(t, err)
		for _, setting := range []string{"warm:\n  keep:\n  - nginx:1\n", "backup:\n  dir: /mnt/backup\n"} {
			if strings.Contains(string(config), setting) != want {
				t.Errorf("rendered %s configuration:\n%s\nwant %q present: %v", host, config, setting, want)
			}
		}
	}
}
