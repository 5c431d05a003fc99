package doctor

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

func TestDoctorReportsUntestedEngineVersion(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir)

	for version, want := range map[string]bool{"v1.7.24": false, "v12.0.1": true} {
		script := "#!/bin/sh\necho containerd github.com/containerd/containerd/v2 " + version + "\n"
		if err := os.WriteFile(filepath.Join(dir, "containerd"), []byte(script), 0o755); err != nil {
			t.Fatal(err)
		}

		got := checkVersion(t.Context(), engineconfig.Engine{Name: "containerd"})
		isReported := len(got) == 1 && got[0].Level == Notice && strings.Contains(got[0].Text, version[1:]+" is newer")
		if isReported != want {
			t.Errorf("results for containerd %s = %+v; want a notice: %t", version, got, want)
		}
	}
}
