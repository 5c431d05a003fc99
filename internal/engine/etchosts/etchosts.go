// Package etchosts reads and edits the static table of host names in /etc/hosts.
//
// Other programs own that file too, so the edits add or remove one exact line and preserve every other byte. The
// package does not decide which lines are safe. It holds no state, and does not lock the file.
package etchosts

import (
	"errors"
	"io"
	"os"
	"slices"
	"strings"
)

// Path is the location of the file.
const Path = "/etc/hosts"

// Addresses returns the addresses that the file's text lists for name, which must be in lowercase.
func Addresses(text, name string) (addresses []string) {
	for line := range strings.Lines(text) {
		entry, _, _ := strings.Cut(strings.ToLower(line), "#")
		if words := strings.Fields(entry); len(words) > 1 && slices.Contains(words[1:], name) {
			addresses = append(addresses, words[0])
		}
	}
	return addresses
}

// With appends line to text, unless text has it. The line comes last, because the first line for an address determines
// that address's canonical name. The result ends with a newline only if text does, so that Without can restore text.
func With(text, line string) string {
	switch {
	case slices.Contains(strings.Split(text, "\n"), line):
		return text
	case text == "" || strings.HasSuffix(text, "\n"):
		return text + line + "\n"
	}
	return text + "\n" + line
}

// Without removes every line that equals line, which must not be empty.
func Without(text, line string) string {
	lines := slices.DeleteFunc(strings.Split(text, "\n"), func(other string) bool { return other == line })
	return strings.Join(lines, "\n")
}

// Write removes from an existing file the lines that only before has, and adds those that only after has. It preserves
// any edits since before was read. It does not replace the file, which may be a mount point or have an SELinux label,
// and the file is never empty meanwhile.
func Write(path, before, after string) error {
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	current, err := io.ReadAll(f)
	if err != nil {
		return errors.Join(err, f.Close())
	}

	text := string(current)
	for _, line := range linesOnlyIn(before, after) {
		text = Without(text, line)
	}
	for _, line := range linesOnlyIn(after, before) {
		text = With(text, line)
	}

	if _, err = f.WriteAt([]byte(text), 0); err == nil && len(text) < len(current) {
		err = f.Truncate(int64(len(text)))
	}
	return errors.Join(err, f.Sync(), f.Close())
}

func linesOnlyIn(text, other string) []string {
	others := strings.Split(other, "\n")
	return slices.DeleteFunc(strings.Split(text, "\n"), func(line string) bool {
		return line == "" || slices.Contains(others, line)
	})
}
