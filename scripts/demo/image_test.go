package main

import (
	"os"
	"path/filepath"
	"testing"
)

func TestDistributeFilesFillsLayersToTargetSize(t *testing.T) {
	dir := t.TempDir()
	var files []sourceFile
	for name, size := range map[string]int64{"a": 70, "b": 60, "c": 30, "d": 500} {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, make([]byte, size), 0o644); err != nil {
			t.Fatal(err)
		}
		files = append(files, sourceFile{path, size})
	}
	files = append(files, sourceFile{filepath.Join(dir, "gone"), 100}) // fits the first layer but is unreadable

	got := distribute(files, []int64{100, 60, 10})
	for i, want := range []content{
		{files: []string{"a", "c"}, missing: 0}, {files: []string{"b"}, missing: 0}, {missing: tolerance + 1},
	} {
		if got[i].missing != want.missing || len(got[i].files) != len(want.files) {
			t.Fatalf("layer %d = %+v; want %+v", i, got[i], want)
		}
		for n, name := range want.files {
			if filepath.Base(got[i].files[n]) != name {
				t.Errorf("layer %d = %+v; want %+v", i, got[i], want)
			}
		}
	}
}

func TestMakeImageWorksWithoutGoToolchain(t *testing.T) {
	t.Setenv("PATH", "")
	image, err := makeImage(t.Context(), t.TempDir(), []int64{300 << 10, minFile - 1}) // no file fits in layer 2
	if err != nil {
		t.Fatal(err)
	}
	if n := image.UniqueBytes(); len(image.Layers) != 2 || n < 300<<10 {
		t.Fatalf("image has %d layers and %d bytes; want 2 layers and at least %d bytes", len(image.Layers), n, 300<<10)
	}
	if got := image.Layers[1].Size; got < minFile-1 {
		t.Errorf("padded layer has %d bytes; want at least %d", got, minFile-1)
	}
}
