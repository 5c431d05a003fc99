package disk

import (
	"os"
	"testing"
	"time"
)

func TestMakeDirsDeniesAccessToOtherUsers(t *testing.T) {
	path := t.TempDir()
	if err := os.Chmod(path, 0o755); err != nil {
		t.Fatal(err)
	}
	d, err := Open(path, Kernel{}, time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = d.Close() }()

	if err := d.MakeDirs("blobs/sha256"); err != nil {
		t.Fatal(err)
	}

	// The data directory keeps its mode, because the admin socket may be in it.
	for name, want := range map[string]os.FileMode{".": 0o005, "blobs": 0, "blobs/sha256": 0} {
		info, err := os.Stat(d.Path(name))
		if err != nil {
			t.Fatal(err)
		}
		if got := info.Mode() & 0o007; got != want {
			t.Errorf("permissions of other users on %s = %v; want %v", name, got, want)
		}
	}
}
