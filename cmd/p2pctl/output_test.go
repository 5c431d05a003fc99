package main

import (
	"bytes"
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestStatusWarningIsRedOnlyIfColourEnabled(t *testing.T) {
	s := adminapi.FarmStatus{Warnings: []adminapi.Warning{{Kind: adminapi.WarnTrust, Text: "none", Degrades: true}}}
	if got := (statusView{colour: true}).text(s); !strings.HasSuffix(got, "\n\x1b[31mwarning: none\x1b[0m\n") {
		t.Errorf("status with colour = %q; want it to end with a red warning", got)
	}
	if got := (statusView{}).text(s); strings.Contains(got, "\x1b") || !strings.HasSuffix(got, "\nwarning: none\n") {
		t.Errorf("status without colour = %q; want it to end with a plain warning", got)
	}
}

func TestUseColour(t *testing.T) {
	device, err := os.OpenFile("/dev/null", os.O_WRONLY, 0) // a character device, like a terminal
	if err != nil {
		t.Skip("cannot open a character device:", err)
	}
	defer func() { _ = device.Close() }()

	file, err := os.Create(filepath.Join(t.TempDir(), "file"))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = file.Close() }()

	t.Setenv("NO_COLOR", "")
	t.Setenv("TERM", "xterm")
	if !useColour(device) || useColour(file) || useColour(&bytes.Buffer{}) {
		t.Errorf("useColour() = %v for a terminal, %v for a file and %v for a buffer; want true only for the terminal",
			useColour(device), useColour(file), useColour(&bytes.Buffer{}))
	}

	t.Setenv("TERM", "dumb")
	if useColour(device) {
		t.Error("useColour() with TERM=dumb = true; want false")
	}

	t.Setenv("TERM", "xterm")
	t.Setenv("NO_COLOR", "1")
	if useColour(device) {
		t.Error("useColour() with NO_COLOR = true; want false")
	}
}

func TestSocketDiscoveryPicksFirstListeningSocket(t *testing.T) {
	t.Chdir(t.TempDir())
	if got := firstSocket([]string{"a", "b"}); got != "" {
		t.Errorf("firstSocket() with no sockets = %q; want an empty string", got)
	}

	if err := os.WriteFile("a", nil, 0o600); err != nil { // regular files must be skipped
		t.Fatal(err)
	}
	for _, path := range []string{"c", "b"} {
		listener, err := net.Listen("unix", path)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = listener.Close() }()
		if got := firstSocket([]string{"a", "b", "c"}); got != path {
			t.Errorf("firstSocket() = %q; want %q", got, path)
		}
	}
}

type brokenPipe struct{}

func (brokenPipe) Write([]byte) (int, error) { return 0, errors.New("broken pipe") }

func TestRunReportsStdoutWriteError(t *testing.T) {
	for _, output := range []string{"table", "json"} {
		var stderr bytes.Buffer
		code := run(context.Background(), []string{"version", "--client", "-o", output}, brokenPipe{}, &stderr)
		if code != exitFailed {
			t.Errorf("version -o %s to a broken pipe: exit code %d; want %d", output, code, exitFailed)
		}
		if !strings.Contains(stderr.String(), "broken pipe") {
			t.Errorf("version -o %s: stderr = %q; want it to report the broken pipe", output, stderr.String())
		}
	}
}

func TestTableAlignsAndSanitizesCells(t *testing.T) {
	table := newTable("NAME", ">BYTES", "NOTE")
	table.add("käse", "1", "")
	table.add("x\x1b[2J", "12 GiB", "y")

	want := "NAME    BYTES  NOTE\nkäse        1  -\nx?[2J  12 GiB  y\n"
	if got := table.String(); got != want {
		t.Errorf("table.String() =\n%s\nwant:\n%s", got, want)
	}
}

func TestFormatSize(t *testing.T) {
	for n, want := range map[int64]string{
		0:         "0 B",
		1023:      "1023 B",
		1 << 20:   "1.0 MiB",
		123 << 30: "123 GiB",
		-2048:     "-2.0 KiB",
	} {
		if got := formatSize(n); got != want {
			t.Errorf("formatSize(%d) = %q; want %q", n, got, want)
		}
	}
}

func TestStatusFormatsUnresponsiveMembers(t *testing.T) {
	for state, want := range map[member.State]string{member.Active: "active, no response", member.Gone: "gone"} {
		if got := unresponsiveState(state); got != want {
			t.Errorf("unresponsiveState(%s) = %q; want %q", state, got, want)
		}
	}

	w := adminapi.Warning{
		Kind:   adminapi.WarnUnreachable,
		Member: "vm-1",
		Text:   "is unreachable: 10.0.0.3:5947: connection refused",
	}
	if got, want := w.String(), "vm-1 is unreachable: 10.0.0.3:5947: connection refused"; got != want {
		t.Errorf("String() = %q; want %q", got, want)
	}
}

func TestSocketDiscoverySkipsStaleSockets(t *testing.T) {
	dir := t.TempDir()
	stale, live := filepath.Join(dir, "stale.sock"), filepath.Join(dir, "live.sock")
	for path, isStale := range map[string]bool{stale: true, live: false} {
		l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
		if err != nil {
			t.Fatal(err)
		}
		if isStale { // leave the socket file behind, as a killed process does
			l.SetUnlinkOnClose(false)
			_ = l.Close()
		}
		t.Cleanup(func() { _ = l.Close() })
	}

	if got := firstSocket([]string{filepath.Join(dir, "absent.sock"), stale, live}); got != live {
		t.Errorf("firstSocket() = %q; want the listening socket %q", got, live)
	}
	if got := firstSocket([]string{stale}); got != "" {
		t.Errorf("firstSocket() with only a stale socket = %q; want an empty string", got)
	}
}

// Column widths are limited, because otherwise a single oversized cell would add padding to every row.
func TestTableLimitsColumnWidth(t *testing.T) {
	mode := strings.Repeat("x", 1<<20)
	rows := newTable("MODE", "HOST")
	for range 50 {
		rows.add("auto", "a")
	}
	rows.add(mode, "liar")

	if got := len(rows.String()); got > len(mode) {
		t.Errorf("table size = %d bytes; want at most %d", got, len(mode))
	}
}
