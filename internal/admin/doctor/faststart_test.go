package doctor

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/imageapi"
)

func TestInAPodTheReportOfP2pengineDecidesAboutFastStart(t *testing.T) {
	pod := []engineconfig.Engine{engineconfig.HostsDir(t.TempDir(), "")}
	if got := checkFastStart(t.Context(), pod, imageapi.EngineStatus{}); len(got) > 0 {
		t.Errorf("without fast start: %v; want no result", got)
	}
	got := checkFastStart(t.Context(), pod, imageapi.EngineStatus{NoSnapshotter: true})
	if len(got) != 1 || got[0].Level != Warning {
		t.Errorf("on a node without the snapshotter: %v; want a warning", got)
	}
	for mountError, want := range map[string]Level{"": OK, "no such device": Warning} {
		got := checkFastStart(t.Context(), pod, imageapi.EngineStatus{FastStart: true, MountError: mountError})
		if len(got) != 1 || got[0].Level != want || !strings.Contains(got[0].Text, mountError) {
			t.Errorf("with the mount error %q: %v; want %s, with that error", mountError, got, want)
		}
	}
}

func TestDoctorSaysWhatUserNamespacesCostOnAnOldKernel(t *testing.T) {
	root := t.TempDir()
	dir := filepath.Join(root, "proc/sys/kernel")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	for kernel, want := range map[string]int{"5.15.0-1": 1, "6.1.0": 0} {
		if err := os.WriteFile(filepath.Join(dir, "osrelease"), []byte(kernel), 0o644); err != nil {
			t.Fatal(err)
		}
		if got := checkIDMaps(root, imageapi.EngineStatus{Name: "containerd", FastStart: true}); len(got) != want {
			t.Errorf("with Linux %s: %v; want %d warnings", kernel, got, want)
		}
	}
}

func TestCheckFastStartOffIsNotice(t *testing.T) {
	t.Setenv("PATH", t.TempDir()) // every engine command fails

	results := checkFastStart(t.Context(), engineconfig.Engines(), imageapi.EngineStatus{})

	if len(results) == 0 {
		t.Fatal("checkFastStart() returned no results; want a notice")
	}
	for _, r := range results {
		if r.Level != Notice || !strings.HasPrefix(r.Text, "off") || strings.Contains(r.Text, "not found") {
			t.Errorf("checkFastStart() = %+v; want a notice that fast start is off, without an error", r)
		}
	}
}
