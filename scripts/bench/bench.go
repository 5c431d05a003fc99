//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	mib = 1 << 20
	gib = 1 << 30
	// network is the third octet of the nodes' loopback addresses. The tests use lower values, so their addresses do
	// not conflict with the benchmark's.
	network = 200
	// servers is the number of server nodes in a loopback farm.
	servers = 3
	// announceTime is how long the nodes of a new farm are given to announce their blobs.
	announceTime = 3 * time.Second
	// cacheConfig lets the nodes' cache use most of the disk.
	cacheConfig = "cache: {max_size: 60%, min_free: 1%}\n"
)

// The benchmark image's name in the mock registry.
const (
	repo = "library/bench"
	tag  = "1"
)

// A bench holds the state shared by all benchmarks. It is not safe for concurrent use.
type bench struct {
	options
	log     io.Writer
	workDir string

	// These fields describe the measurement in progress.
	name string
	p2pd string // path to the p2pd binary
	run  int    // run number, starting at 0
}

// measure runs the selected benchmarks and prints the results. It continues after a benchmark fails.
func measure(ctx context.Context, o options, stdout, log io.Writer) (err error) {
	b := &bench{options: o, log: log}
	if b.workDir, err = os.MkdirTemp(o.dir, "p2p-bench-"); err != nil {
		return err
	}
	if o.keep {
		b.logf("Data and logs stay in %s.", b.workDir)
	}
	defer func() { err = errors.Join(err, b.remove(b.workDir)) }()

	chosen := b.runnable(ctx)
	programs, err := b.buildPrograms(ctx)
	if err != nil {
		return err
	}

	var results []*result
	var errs []error
	for _, f := range chosen {
		if ctx.Err() != nil {
			break
		}

		measured, err := b.measureFigure(ctx, f, programs)
		if err != nil {
			b.logf("  failed: %v", err)
			errs = append(errs, fmt.Errorf("%s: %w", b.name, err))
			continue
		}
		results = append(results, measured...)
	}

	errs = append(errs, ctx.Err(), printResults(stdout, results))
	if o.json != "" {
		errs = append(errs, writeResults(o.json, results))
	}
	return errors.Join(errs...)
}

// runnable returns the selected benchmarks that this machine supports and logs why the others are skipped.
func (b *bench) runnable(ctx context.Context) []figure {
	var chosen []figure
	var estimate time.Duration
	for _, f := range b.chosen() {
		if f.missing != nil {
			if err := f.missing(ctx); err != nil {
				b.logf("Skipping %s: %s", f.name, strings.ReplaceAll(err.Error(), "\n", "; "))
				continue
			}
		}
		chosen = append(chosen, f)
		estimate += time.Duration(b.runs) * f.runTime
	}

	b.logf("Measuring on %s. This takes about %.0f min.", describeMachine(), max(estimate.Minutes(), 1))
	return chosen
}

// measureFigure returns one result for each program. The programs take turns, so that a change in the machine's load
// affects all of them.
func (b *bench) measureFigure(ctx context.Context, f figure, programs []program) ([]*result, error) {
	var results []*result
	for _, p := range programs {
		results = append(results, &result{
			Figure:  f.name + p.suffix,
			Version: p.version,
			Machine: describeMachine(),
			Date:    time.Now().UTC().Truncate(time.Second),
			Quick:   b.quick,
		})
	}

	for b.run = range b.runs {
		for i, p := range programs {
			b.name = results[i].Figure
			b.p2pd = p.path
			b.logf("%s %s, run %d of %d", time.Now().Format(time.TimeOnly), b.name, b.run+1, b.runs)
			if err := f.measure(ctx, b, results[i]); err != nil {
				return nil, err
			}
		}
	}
	return results, nil
}

func (b *bench) logf(format string, args ...any) { _, _ = fmt.Fprintf(b.log, format+"\n", args...) }

// A program is a build of p2pd.
type program struct {
	path, version string
	suffix        string // appended to result names
}

// buildScript builds p2pd at commit $1 in directory $2.
const buildScript = `set -e
mkdir "$2"
git -C "$(git rev-parse --show-toplevel)" archive -o "$2/tree.tar" "$1"
cd "$2"
tar -xf tree.tar
go build -o p2pd ./cmd/p2pd
`

// buildPrograms builds p2pd from the working tree. If the -against flag is set, it also builds that commit.
func (b *bench) buildPrograms(ctx context.Context) ([]program, error) {
	path, err := procfarm.Build(ctx, b.workDir)
	if err != nil {
		return nil, err
	}

	programs := []program{{path: path, version: version(ctx)}}
	if b.against == "" {
		return programs, nil
	}

	dir := filepath.Join(b.workDir, "against")
	out, err := exec.CommandContext(ctx, "sh", "-c", buildScript, "sh", b.against, dir).CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("build commit %s: %w\n%s", b.against, err, out)
	}
	return append(programs, program{path: filepath.Join(dir, "p2pd"), version: b.against, suffix: "@" + b.against}), nil
}

func (b *bench) remove(dir string) error {
	if b.keep {
		return nil
	}
	return os.RemoveAll(dir)
}

// randomImage builds an image of the given size from equal-sized random layers. The -quick flag reduces the size.
func (b *bench) randomImage(bytes int64, layers int) (*images.Image, error) {
	sizes := slices.Repeat([]int64{b.size(bytes) / int64(layers)}, layers)
	return images.Random(filepath.Join(b.workDir, "images"), 1, sizes...)
}

// withUpstream starts a mock Docker Hub that serves image, if non-nil. It then calls the use function with the mock and
// a configuration for a three-server farm, and deletes the farm's files afterwards.
func (b *bench) withUpstream(image *images.Image, use func(*hub.Hub, procfarm.Config) error) (err error) {
	upstream, err := hub.Start(hub.Config{AuthListen: hub.Same, TokenTTL: time.Hour})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, upstream.Close()) }()

	if image != nil {
		if err := image.AddTo(upstream, repo, tag); err != nil {
			return err
		}
	}

	dir, err := os.MkdirTemp(b.workDir, b.name+"-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.remove(dir)) }()

	return use(upstream, procfarm.Config{
		Program:  b.p2pd,
		Dir:      dir,
		Nodes:    servers,
		Upstream: upstream.URL(),
		Settings: cacheConfig,
		Network:  network,
	})
}

func withFarm(ctx context.Context, cfg procfarm.Config, use func([]*procfarm.Node) error) error {
	f, err := procfarm.Start(ctx, cfg)
	if err != nil {
		return err
	}
	err = use(f.Nodes)
	return errors.Join(err, f.Close())
}
