package doctor

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/imageapi"
)

func TestDoctorInPodReportsFastStartStatus(t *testing.T) {
	pod := []engineconfig.Engine{engineconfig.HostsDir(t.TempDir(), "")}
	if got := checkFastStart(t.Context(), pod, imageapi.EngineStatus{}); len(got) > 0 {
		t.Errorf("checkFastStart() with fast start off = %v; want no results", got)
	}

	got := checkFastStart(t.Context(), pod, imageapi.EngineStatus{NoSnapshotter: true})
	if len(got) != 1 || got[0].Level != Warning {
		t.Errorf("checkFastStart() without the snapshotter = %v; want one warning", got)
	}

	for mountError, want := range map[string]Level{"": OK, "no such device": Warning} {
		got := checkFastStart(t.Context(), pod, imageapi.EngineStatus{FastStart: true, MountError: mountError})
		if len(got) != 1 || got[0].Level != want || !strings.Contains(got[0].Text, mountError) {
			t.Errorf("checkFastStart() with mount error %q = %v; want level %s and the error text",
				mountError, got, want)
		}
	}
}

func TestDoctorWarnsIfKernelLacksIDMappedMounts(t *testing.T) {
	root := t.TempDir()
	dir := filepath.Join(root, "proc/sys/kernel")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}

	for kernel, want := range map[string]int{"5.15.0-1": 1, "6.1.0": 0} {
		if err := os.WriteFile(filepath.Join(dir, "osrelease"), []byte(kernel), 0o644); err != nil {
			t.Fatal(err)
		}

		got := checkIDMaps(root, imageapi.EngineStatus{Name: "containerd", FastStart: true})
		if len(got) != want {
			t.Errorf("checkIDMaps() on Linux %s = %v; want %d warnings", kernel, got, want)
		}
		for _, r := range got {
			if r.Level != Warning || !strings.Contains(r.Text, "ID-mapped mounts") {
				t.Errorf("checkIDMaps() on Linux %s = %v; want a warning about ID-mapped mounts", kernel, r)
			}
		}
	}
}

func TestDoctorReportsDisabledFastStartAsNotice(t *testing.T) {
	t.Setenv("PATH", t.TempDir()) // hide docker and the other container engines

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
