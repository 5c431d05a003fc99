package firstrun

import (
	"context"
	"crypto/sha256"
	_ "embed"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/test/images"
)

const (
	python = "/usr/bin/python3"
	// fillLayers is the number of layers that pad the image to the requested size.
	fillLayers = 4
)

//go:embed program.py
var program string

// command returns the image's default command. The -B flag stops Python from caching bytecode, so each run does the
// same work.
func command() []string { return []string{python, "-I", "-B", "-c", program} }

// A report is the JSON output that program.py prints when it is ready.
type report struct {
	Began, Ready float64 // Unix times in seconds
	Modules      int
	Libraries    []string // third-party libraries
	Path, Mapped []string // module directories and memory-mapped files (only with --files)
}

// A Size holds the number and total size of a set of regular files.
type Size struct {
	Files int
	Bytes int64
}

// An Image is a test image built from local files. It runs a Python program that imports a set of libraries.
type Image struct {
	Image     *images.Image
	Size      Size
	Modules   int      // number of modules that the program imports
	Libraries []string // third-party libraries that the program imports
}

// String describes the image's content and its program.
func (i *Image) String() string {
	libraries := strings.Join(append([]string{"the standard library"}, i.Libraries...), ", ")
	return fmt.Sprintf("%d layers with %d files and %d MB; its Python program imports %d modules (%s)",
		len(i.Image.Layers), i.Size.Files, i.Size.Bytes/1e6, i.Modules, libraries)
}

// OpenImage returns an image of at least the given size, building it under cacheDir unless it is already cached.
func OpenImage(ctx context.Context, cacheDir string, minSize Size) (*Image, error) {
	key := sha256.Sum256([]byte(program))
	dir, err := filepath.Abs(filepath.Join(cacheDir,
		fmt.Sprintf("image-%d-%d-%x", minSize.Files, minSize.Bytes, key[:4])))
	if err != nil {
		return nil, err
	}

	index := filepath.Join(dir, "image.json")
	if image, err := readImage(index); err == nil {
		return image, nil
	}

	image, err := buildImage(ctx, dir, minSize)
	if err != nil {
		return nil, fmt.Errorf("build image from local files: %w", err)
	}

	raw, err := json.Marshal(image)
	if err != nil {
		return nil, err
	}
	return image, os.WriteFile(index, raw, 0o644)
}

func readImage(index string) (*Image, error) {
	raw, err := os.ReadFile(index)
	if err != nil {
		return nil, err
	}

	image := &Image{}
	if err := json.Unmarshal(raw, image); err != nil {
		return nil, err
	}

	for _, blob := range image.Image.Blobs() {
		if _, err := os.Stat(blob.Path); err != nil {
			return nil, err
		}
	}
	return image, nil
}

func buildImage(ctx context.Context, dir string, minSize Size) (*Image, error) {
	out, err := exec.CommandContext(ctx, python, append(command()[1:], "--files")...).Output()
	if err != nil {
		return nil, fmt.Errorf("run the image's program with %s: %w", python, err)
	}
	var r report
	if err := json.Unmarshal(out, &r); err != nil {
		return nil, err
	}

	files := &fileSet{seen: map[string]bool{}}
	files.addPython(r)
	layers := []images.Layer{{Files: files.paths, Parents: true}}

	files.paths = nil
	for _, source := range fillSources(ctx) {
		files.addTree(source, func() bool { return files.has(minSize) })
	}
	if !files.has(minSize) {
		return nil, fmt.Errorf("found %d files totalling %d MB; want at least %d files and %d MB",
			files.size.Files, files.size.Bytes/1e6, minSize.Files, minSize.Bytes/1e6)
	}

	for paths := range slices.Chunk(files.paths, len(files.paths)/fillLayers+1) {
		layers = append(layers, images.Layer{Files: paths, Parents: true})
	}
	built, err := images.Build(ctx, dir, images.Spec{Compression: images.Gzip, Cmd: command(), Layers: layers})
	if err != nil {
		return nil, err
	}
	return &Image{Image: built, Size: files.size, Modules: r.Modules, Libraries: r.Libraries}, nil
}

// fillSources returns the directories whose files pad the image to the requested size.
func fillSources(ctx context.Context) []string {
	var goDirs []string
	if out, err := exec.CommandContext(ctx, "go", "env", "GOROOT", "GOMODCACHE").Output(); err == nil {
		goDirs = strings.Fields(string(out))
	}
	return slices.Concat([]string{"/usr/include", "/usr/share"}, goDirs, []string{"/usr/lib"})
}

// A fileSet is a set of regular files and symbolic links. As in layers built by container engines, no path in the set
// traverses a symbolic link.
type fileSet struct {
	paths []string
	seen  map[string]bool
	size  Size
}

func (s *fileSet) has(minSize Size) bool {
	return s.size.Files >= minSize.Files && s.size.Bytes >= minSize.Bytes
}

// addPython adds the interpreter, libraries and modules that program.py needs.
func (s *fileSet) addPython(r report) {
	// Also add the symbolic links that the kernel and the dynamic loader follow to find Python and its libraries.
	symlinkDirs := []string{"/", "/lib64", filepath.Dir(python)}
	for _, path := range r.Mapped {
		s.add(path)
		symlinkDirs = append(symlinkDirs, filepath.Dir(path))
	}

	slices.Sort(symlinkDirs)
	for _, dir := range slices.Compact(symlinkDirs) {
		s.addSymlinks(dir)
	}

	for _, dir := range r.Path {
		s.addTree(dir, func() bool { return false })
	}
}

func (s *fileSet) addSymlinks(dir string) {
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return
	}

	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		if entry.Type() == fs.ModeSymlink {
			s.add(filepath.Join(dir, entry.Name()))
		}
	}
}

// addTree adds the files under root until enough() returns true. It skips unreadable entries.
func (s *fileSet) addTree(root string, enough func() bool) {
	root, err := filepath.EvalSymlinks(root)
	if err != nil {
		return
	}

	_ = filepath.WalkDir(root, func(path string, _ fs.DirEntry, _ error) error {
		if enough() {
			return fs.SkipAll
		}
		s.add(path)
		return nil
	})
}

func (s *fileSet) add(path string) {
	info, err := os.Lstat(path)
	if err != nil || s.seen[path] {
		return
	}

	if info.Mode().IsRegular() {
		s.size.Files++
		s.size.Bytes += info.Size()
	} else if info.Mode().Type() != fs.ModeSymlink {
		return
	}

	s.seen[path] = true
	s.paths = append(s.paths, path)
}
