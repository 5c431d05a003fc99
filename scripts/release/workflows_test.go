package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"
)

type workflowJob struct {
	RunsOn any `yaml:"runs-on"`
	Needs  any
	Steps  []struct{ Run string }
}

func readJobs(t *testing.T, path string) map[string]workflowJob {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	var workflow struct{ Jobs map[string]workflowJob }
	if err := yaml.Unmarshal(text, &workflow); err != nil {
		t.Fatal(err)
	}
	return workflow.Jobs
}

// The runner group admits only system.yaml, so a self-hosted job in another workflow would never start.
func TestWorkflowsHaveOneSelfHostedJob(t *testing.T) {
	paths, err := filepath.Glob("../../.github/workflows/*")
	if err != nil {
		t.Fatal(err)
	}

	var selfHosted []string
	for _, path := range paths {
		for name, job := range readJobs(t, path) {
			if strings.Contains(fmt.Sprint(job.RunsOn), "self-hosted") {
				selfHosted = append(selfHosted, filepath.Base(path)+": "+name)
			}
		}
	}

	if got, want := strings.Join(selfHosted, ", "), "system.yaml: tests"; got != want {
		t.Errorf("self-hosted jobs = %q; want %q", got, want)
	}
}

func TestWorkflowsReleaseOnlyTestedCommit(t *testing.T) {
	head, err := exec.CommandContext(t.Context(), "git", "rev-parse", "HEAD").Output()
	if err != nil {
		t.Skipf("requires a git checkout: %v", err)
	}

	jobs := readJobs(t, "../../.github/workflows/release.yaml")
	for job, want := range map[string]string{"build": "test", "publish": "build"} {
		if got := jobs[job].Needs; got != want {
			t.Fatalf("job %s needs %v; want %s", job, got, want)
		}
	}

	script := jobs["build"].Steps[1].Run // the step after the checkout
	for tested, want := range map[string]bool{
		"":                              false,
		strings.Repeat("0", 40):         false,
		strings.TrimSpace(string(head)): true,
	} {
		check := exec.CommandContext(t.Context(), "bash", "-ec", script)
		check.Env = append(os.Environ(), "MANUALLY_TESTED_COMMIT="+tested)
		if out, err := check.CombinedOutput(); (err == nil) != want {
			t.Errorf("check with MANUALLY_TESTED_COMMIT=%q: %v: %s; want success = %v", tested, err, out, want)
		}
	}
}

// Only main and the release tags are protected, and names that differ in case are different branches and tags.
func TestWorkflowsRunOnlyProtectedRefsAsRoot(t *testing.T) {
	script := readJobs(t, "../../.github/workflows/system.yaml")["tests"].Steps[0].Run
	for ref, want := range map[string]bool{
		"refs/heads/main":  true,
		"refs/tags/v1.2.0": true,
		"refs/heads/Main":  false,
		"refs/tags/V1":     false,
	} {
		check := exec.CommandContext(t.Context(), "bash", "-ec", script)
		check.Env = append(os.Environ(), "GITHUB_REF="+ref)
		if err := check.Run(); (err == nil) != want {
			t.Errorf("check for %s: %v; want success = %v", ref, err, want)
		}
	}
}
