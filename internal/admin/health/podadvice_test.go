package health_test

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
)

func TestStatusAdvisesKubectlInPod(t *testing.T) {
	for inPod, want := range map[bool]string{false: "systemctl", true: "kubectl"} {
		self := testMember{id: "a", node: adminapi.NodeStatus{InPod: inPod}}
		s := assess(self, testMember{id: "b"}, testMember{id: "c", err: errors.New("down")})
		if !strings.Contains(s.Summary, want) || !strings.Contains(s.Warnings[0].Advice, want) {
			t.Errorf("with InPod = %v: summary = %q, advice = %q; want both to mention %s",
				inPod, s.Summary, s.Warnings[0].Advice, want)
		}
		if !inPod && strings.Contains(s.Summary+s.Warnings[0].Advice, "kubectl") {
			t.Errorf("on a host: summary = %q, advice = %q; want no kubectl advice", s.Summary, s.Warnings[0].Advice)
		}
	}
}

// Advice for pods must not mention systemd commands. The test scans the source files so that it covers new advice too.
func TestAdviceInPodOmitsSystemdCommands(t *testing.T) {
	systemd := regexp.MustCompile(`"[^"\n]*(systemctl|journalctl)[^"\n]*"`)
	files, _ := filepath.Glob("../*/*.go")
	config, _ := filepath.Glob("../../config/*.go")

	found := 0
	for _, file := range append(files, config...) {
		if strings.HasSuffix(file, "_test.go") {
			continue
		}
		source, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}

		for _, text := range systemd.FindAllString(string(source), -1) {
			found++
			if got := health.Advise(adminapi.NodeStatus{InPod: true}, text); systemd.MatchString(got) {
				t.Errorf("%s: advice for pods = %s; want no systemd commands (update podadvice.go)", file, got)
			}
		}
	}

	if found == 0 {
		t.Error("found no systemctl or journalctl advice in the source files; want at least one match")
	}
}

// Every phrase that podadvice.go rewrites for Kubernetes must still occur in the source code. Otherwise, rewording a
// message would silently disable its Kubernetes version.
func TestPhrasesRewrittenForPodsExistInSource(t *testing.T) {
	table, err := os.ReadFile("podadvice.go")
	if err != nil {
		t.Fatal(err)
	}

	commentOrConcat := regexp.MustCompile(`(?m)^\s*//.*|" \+\s+"`)
	var sources strings.Builder
	for _, pattern := range []string{
		"../*/*.go", "../../farm/*/*.go", "../../catalog/*.go",
		"../../hosted/*.go", "../../oci/*.go", "../../config/*.go", "../../engine/engineconfig/*.go",
	} {
		files, _ := filepath.Glob(pattern)
		if len(files) == 0 {
			t.Errorf("no file matches %s", pattern)
		}

		for _, file := range files {
			if strings.HasSuffix(file, "_test.go") || filepath.Base(file) == "podadvice.go" {
				continue
			}
			source, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			sources.Write(commentOrConcat.ReplaceAll(source, nil))
		}
	}

	// Extract the first string of each (phrase, replacement) pair. The pattern matches both strings, so that a
	// replacement on its own line is not mistaken for a phrase.
	rows := regexp.MustCompile(`(?m)^\t"([^"]+)",\s+".*`).FindAllStringSubmatch(string(table), -1)
	if len(rows) == 0 {
		t.Fatal("found no phrases to replace in podadvice.go")
	}

	for _, row := range rows {
		phrase := strings.TrimSuffix(row[1], "containerd") // p2pctl doctor appends the engine name at run time
		if !strings.Contains(sources.String(), phrase) {
			t.Errorf("phrase %q no longer occurs in the source code; update the podWording table in podadvice.go",
				row[1])
		}
	}
}

func TestAdviceInPodMentionsCABundleConfigMap(t *testing.T) {
	for _, text := range []string{
		"check DNS and the upstream's url, proxy and ca_file settings", "set the registry's ca_file",
	} {
		if got := health.Advise(adminapi.NodeStatus{InPod: true}, text); !strings.Contains(got, "caBundleConfigMap") {
			t.Errorf("Advise(%q) = %q; want it to mention caBundleConfigMap", text, got)
		}
	}
}

func TestAdviceInPodDoesNotSuggestLowerFreeSpaceLimit(t *testing.T) {
	low := adminapi.Store{DiskBytes: 100 << 30, FreeBytes: 14 << 30, MinFreeBytes: 20 << 30, BudgetBytes: 2 << 30}
	for inPod, want := range map[bool]string{
		false: "free disk space on that host, or lower cache.min_free and restart p2pd.",
		true:  "free disk space on that host.",
	} {
		s := assess(testMember{id: "a", node: adminapi.NodeStatus{InPod: inPod, Store: low}})
		if !strings.HasSuffix(s.Summary, want) {
			t.Errorf("with InPod = %v: summary = %q; want suffix %q", inPod, s.Summary, want)
		}
	}
}
