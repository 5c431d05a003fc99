package systemtest

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"
)

// logPatterns match the log files of programs and Kubernetes pods in each host's directory.
var logPatterns = []string{"*/*.log", "*/log/pods/*/*/*.log"}

// unsafeInPath matches characters in test names that a shell or an artifact store might reject in a path.
var unsafeInPath = regexp.MustCompile(`[^A-Za-z0-9_./-]`)

// SaveLogs copies a failed test's logs and Notef output to .cache/test-logs/TEST and prints that path. It does nothing
// if the test has not failed. The directory dir must contain a subdirectory for each host.
func SaveLogs(t *testing.T, dir string) {
	t.Helper()
	if !t.Failed() {
		return
	}

	target := Cache(filepath.Join("test-logs", unsafeInPath.ReplaceAllString(t.Name(), "_")))
	err := errors.Join(
		os.RemoveAll(target),
		copyLogs(dir, target),
		writeFile(filepath.Join(target, "notes.log"), []byte(notesOf(t))),
	)
	if err != nil {
		t.Logf("failed to save logs: %v", err)
	}
	t.Logf("logs saved to %s", target)
}

func copyLogs(dir, target string) error {
	var errs []error
	for _, pattern := range logPatterns {
		names, _ := fs.Glob(os.DirFS(dir), pattern)
		for _, name := range names {
			text, err := os.ReadFile(filepath.Join(dir, name))
			if len(text) > 0 { // most commands leave an empty log
				err = writeFile(filepath.Join(target, name), text)
			}
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

func writeFile(path string, text []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, text, 0o644)
}

// notes holds the messages recorded by Notef, each prefixed with its test's name.
var notes struct {
	mu  sync.Mutex
	all []string
}

// Notef records progress or a measurement. The note is printed only with -v, and saved by SaveLogs.
func Notef(t *testing.T, format string, args ...any) {
	t.Helper()
	text := fmt.Sprintf(format, args...)
	if testing.Verbose() {
		t.Log(text)
	}

	notes.mu.Lock()
	defer notes.mu.Unlock()
	notes.all = append(notes.all, fmt.Sprintf("%s %s %s\n", t.Name(), time.Now().Format("15:04:05.000"), text))
}

// notesOf returns the notes of a test and its subtests.
func notesOf(t *testing.T) string {
	notes.mu.Lock()
	defer notes.mu.Unlock()

	var text strings.Builder
	for _, note := range notes.all {
		if strings.HasPrefix(note, t.Name()+" ") || strings.HasPrefix(note, t.Name()+"/") {
			text.WriteString(note)
		}
	}
	return text.String()
}
