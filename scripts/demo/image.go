package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/test/images"
)

const (
	// minFile is the size in bytes of the smallest file to include in the image. Small files are skipped for speed.
	minFile = 32 << 10
	maxFile = 64 << 20
	// tolerance is the number of bytes by which a layer may fall short of its requested size.
	tolerance = 64 << 10
)

// makeImage builds an image in dir from local files, padding with random data if needed to reach the given layer sizes.
// The layers use gzip without compression, which is fast and works with every engine.
func makeImage(ctx context.Context, dir string, sizes []int64) (*images.Image, error) {
	contents := distribute(findFiles(ctx, sizes), sizes)
	spec := images.Spec{Docker: true, Compression: images.GzipStored, Cmd: []string{"/bin/sh"}}
	for i, c := range contents {
		if c.missing > tolerance {
			path := filepath.Join(dir, fmt.Sprintf("random-%d", i))
			if err := writeRandom(path, c.missing); err != nil {
				return nil, fmt.Errorf("fill layer %d: %w", i, err)
			}
			c.files = append(c.files, path)
		}
		spec.Layers = append(spec.Layers, images.Layer{Files: c.files})
	}

	image, err := images.Build(ctx, dir, spec)
	if err != nil {
		return nil, fmt.Errorf("build an image from local files: %w", err)
	}
	return image, nil
}

// addDoctorImage builds a small image in dir, and stores it under the name that p2pctl doctor uses for its test pull.
func addDoctorImage(ctx context.Context, dir string, registry images.Store) error {
	image, err := images.Build(ctx, dir, images.Spec{Layers: images.RandomLayers(1, 4<<10)})
	if err != nil {
		return err
	}
	return image.AddTo(registry, "library/hello-world", "latest")
}

type sourceFile struct {
	path string
	size int64
}

// errEnough stops the directory walk once findFiles has found enough files.
var errEnough = errors.New("enough")

// findFiles collects local files until their total size is 1.5 times the sum of sizes, or no files remain.
func findFiles(ctx context.Context, sizes []int64) []sourceFile {
	var found []sourceFile
	var have, want int64
	for _, size := range sizes {
		want += size + size/2
	}

	for _, root := range sourceDirectories(ctx) {
		err := filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			if err != nil || !entry.Type().IsRegular() {
				return nil // skip files that cannot be read
			}
			info, err := entry.Info()
			if err != nil || info.Size() < minFile || info.Size() > maxFile {
				return nil
			}

			found = append(found, sourceFile{path, info.Size()})
			if have += info.Size(); have >= want || ctx.Err() != nil {
				return errEnough
			}
			return nil
		})
		if errors.Is(err, errEnough) {
			break
		}
	}

	return found
}

// sourceDirectories returns directories with files that do not change while the demo runs.
func sourceDirectories(ctx context.Context) []string {
	var out []string
	if text, err := exec.CommandContext(ctx, "go", "env", "GOROOT", "GOMODCACHE").Output(); err == nil {
		out = strings.Fields(string(text))
	}
	return append(out, "/usr/lib", "/usr/share", "/usr/bin")
}

type content struct {
	files   []string
	missing int64 // bytes still needed to fill the layer
}

// distribute assigns files to layers of the given sizes. Starting with the largest file, it puts each file into the
// first layer that has room. It skips unreadable files.
func distribute(files []sourceFile, sizes []int64) []content {
	layers := make([]content, len(sizes))
	for i, size := range sizes {
		layers[i].missing = size
	}

	slices.SortStableFunc(files, func(a, b sourceFile) int { return cmp.Compare(b.size, a.size) })
	for _, f := range files {
		fits := slices.IndexFunc(layers, func(l content) bool { return l.missing >= f.size })
		if fits < 0 || !readable(f.path) {
			continue
		}
		layers[fits].files = append(layers[fits].files, f.path)
		layers[fits].missing -= f.size
	}

	for i := range layers {
		if len(layers[i].files) == 0 {
			layers[i].missing = max(layers[i].missing, tolerance+1) // force makeImage to fill the empty layer
		}
	}

	return layers
}

func readable(path string) bool {
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	_ = f.Close()
	return true
}

func writeRandom(path string, size int64) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	_, err = io.CopyN(f, rand.Reader, size)
	return errors.Join(err, f.Close())
}
