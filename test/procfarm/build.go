package procfarm

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Build compiles p2pd into dir and returns the path of the program. See BuildCommand.
func Build(ctx context.Context, dir string) (string, error) { return BuildCommand(ctx, dir, "p2pd") }

// BuildCommand compiles the named program from the cmd directory into dir and returns the binary's path.
//
// It also registers the sources with Go's test cache, so that changing them reruns the calling test. Call it from a
// test rather than TestMain, because the cache ignores files accessed before m.Run.
func BuildCommand(ctx context.Context, dir, name string) (string, error) {
	pkg := "github.com/pullonce/pullonce/cmd/" + name
	path := filepath.Join(dir, name)
	if err := statSources(ctx, pkg); err != nil {
		return "", fmt.Errorf("list the sources of %s: %w", name, err)
	}

	// Omit debug information to speed up linking. Disable VCS stamping, which fails if another user owns the checkout.
	if _, err := runGo(ctx, "build", "-buildvcs=false", "-ldflags=-w", "-o", path, pkg); err != nil {
		return "", fmt.Errorf("build %s: %w", name, err)
	}
	return path, nil
}

// sourcesTemplate is a go list template that prints the path of go.mod and each local package's directory and source
// files.
const sourcesTemplate = `{{if and .Module .Module.Main}}{{$dir := .Dir}}
{{.Module.GoMod}}
{{$dir}}
{{range .GoFiles}}{{$dir}}/{{.}}
{{end}}{{range .SFiles}}{{$dir}}/{{.}}
{{end}}{{range .EmbedFiles}}{{$dir}}/{{.}}
{{end}}{{end}}`

// statSources registers the sources of pkg and its dependencies with the test cache. The cache tracks files accessed by
// the test process, but not by child processes such as go build.
func statSources(ctx context.Context, pkg string) error {
	paths, err := runGo(ctx, "list", "-buildvcs=false", "-deps", "-f", sourcesTemplate, pkg)
	if err != nil {
		return err
	}

	for path := range strings.SplitSeq(paths, "\n") {
		if path == "" {
			continue
		}
		if _, err := os.Stat(path); err != nil {
			return err
		}
	}
	return nil
}

func runGo(ctx context.Context, args ...string) (stdout string, err error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%w\n%s", err, &stderr)
	}
	return string(out), nil
}
