package etchosts_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/etchosts"
)

const line = "127.0.0.1 farm.internal # marker"

func TestAddresses(t *testing.T) {
	const text = "192.0.2.1\ta Farm.Internal\r\n# 192.0.2.2 farm.internal\n192.0.2.3 b # farm.internal\n" +
		"192.0.2.4 my.farm.internal\nfarm.internal\n::1 farm.internal"

	got, want := etchosts.Addresses(text, "farm.internal"), []string{"192.0.2.1", "::1"}
	if !slices.Equal(got, want) {
		t.Errorf("Addresses = %q; want %q", got, want)
	}
}

func FuzzWithoutRevertsWith(f *testing.F) {
	for _, text := range []string{"", "\n", "::1 a", "::1 a\n", "::1 a\r\n\r\n", "# " + line + "\n"} {
		f.Add(text)
	}

	f.Fuzz(func(t *testing.T, text string) {
		if slices.Contains(strings.Split(text, "\n"), line) {
			t.Skip()
		}

		added := etchosts.With(text, line)
		if !slices.Contains(etchosts.Addresses(added, "farm.internal"), "127.0.0.1") {
			t.Errorf("With(%q) = %q; want it to list the name", text, added)
		}
		if again := etchosts.With(added, line); again != added {
			t.Errorf("With(%q) = %q; want no change", added, again)
		}
		if got := etchosts.Without(added, line); got != text {
			t.Errorf("Without(%q) = %q; want %q", added, got, text)
		}
	})
}

// The hard link stands for a mount of the same file.
func TestWriteKeepsFileAndConcurrentEdit(t *testing.T) {
	path := filepath.Join(t.TempDir(), "hosts")
	if err := os.WriteFile(path, []byte("a\nconcurrent\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := os.Link(path, path+".link"); err != nil {
		t.Fatal(err)
	}

	for _, step := range []struct{ before, after, want string }{
		{"a\n", "a\nb\n", "a\nconcurrent\nb\n"},
		{"a\nb\n", "a\n", "a\nconcurrent\n"},
	} {
		err := etchosts.Write(path, step.before, step.after)
		if got, _ := os.ReadFile(path + ".link"); err != nil || string(got) != step.want {
			t.Errorf("Write(%q, %q) = %v and left %q; want %q", step.before, step.after, err, got, step.want)
		}
	}
}
