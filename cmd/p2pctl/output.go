package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

// writeJSON writes v as indented JSON. Package json escapes only the control characters below the space, so writeJSON
// escapes the others, to prevent terminal escape sequence injection.
func writeJSON(w io.Writer, v any) error {
	var encoded, escaped strings.Builder
	enc := json.NewEncoder(&encoded)
	enc.SetEscapeHTML(false)
	enc.SetIndent("", "  ")
	if err := enc.Encode(v); err != nil {
		return err
	}

	for _, r := range encoded.String() {
		if r > ' ' && unicode.In(r, unicode.Cc, unicode.Bidi_Control) {
			fmt.Fprintf(&escaped, `\u%04x`, r)
		} else {
			escaped.WriteRune(r)
		}
	}

	_, err := io.WriteString(w, escaped.String())
	return err
}

// maxCell is the maximum length of a table cell, in characters. Cell text may come from other nodes, and a single long
// cell would widen every row.
const maxCell = 1000

// A table formats text in aligned columns. Its first row is the header.
type table struct{ rows [][]string }

// newTable returns a table with the given column names. A name that begins with ">" makes the column right-aligned.
func newTable(header ...string) *table { return &table{rows: [][]string{header}} }

// add adds a row, which must have one cell for each column. An empty cell is printed as "-".
func (t *table) add(cells ...string) { t.rows = append(t.rows, cells) }

// String returns the table as text with aligned columns. It replaces control characters, because cells may contain
// untrusted text from other nodes.
func (t *table) String() string {
	right := make([]bool, len(t.rows[0]))
	width := make([]int, len(t.rows[0]))
	for r, row := range t.rows {
		for i, cell := range row {
			if r == 0 {
				row[i], right[i] = strings.CutPrefix(cell, ">")
			} else {
				row[i] = cmp.Or(printable(fmt.Sprintf("%.*s", maxCell, cell)), "-")
			}
			width[i] = max(width[i], utf8.RuneCountInString(row[i]))
		}
	}

	var out strings.Builder
	for _, row := range t.rows {
		var line strings.Builder
		for i, cell := range row {
			pad := strings.Repeat(" ", width[i]-utf8.RuneCountInString(cell))
			if right[i] {
				line.WriteString(pad + cell + "  ")
			} else {
				line.WriteString(cell + pad + "  ")
			}
		}
		out.WriteString(strings.TrimRight(line.String(), " ") + "\n")
	}
	return out.String()
}

// printable replaces non-printable characters with "?" to prevent terminal escape sequence injection.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return '?'
	}, text)
}

// formatSize formats a byte count using binary units, such as "1.5 GiB".
func formatSize(n int64) string {
	if n < 0 {
		return "-" + humanize.IBytes(uint64(-n))
	}
	return humanize.IBytes(uint64(n))
}

func formatTime(t time.Time) string { return imageapi.FormatTime(t) }

func plural(n int, noun string) string { return adminapi.Plural(n, noun) }

func shortID(id string) string { return id[:min(len(id), 8)] }

func markSelf(name string, isSelf bool) string {
	if isSelf {
		return name + " (this node)"
	}
	return name
}

const lineWidth = 100

// wrap word-wraps text to lines of at most width bytes. Words longer than width are not split. The result ends with a
// newline.
func wrap(text string, width int) string {
	var out strings.Builder
	column := 0
	for word := range strings.FieldsSeq(text) {
		switch {
		case column == 0:
		case column+1+len(word) > width:
			out.WriteByte('\n')
			column = 0
		default:
			out.WriteByte(' ')
			column++
		}

		out.WriteString(word)
		column += len(word)
	}
	return out.String() + "\n"
}

// useColour reports whether w is a terminal and the user has not disabled colours (https://no-color.org).
func useColour(w io.Writer) bool { return os.Getenv("NO_COLOR") == "" && isTerminal(w) }

// isTerminal reports whether w is a terminal that supports control sequences.
func isTerminal(w io.Writer) bool { return os.Getenv("TERM") != "dumb" && filestat.IsCharDevice(w) }

func warningText(text string, colour bool) string {
	return red("warning: "+printable(text), colour) + "\n"
}

func red(text string, colour bool) string {
	if !colour {
		return text
	}
	return "\x1b[31m" + text + "\x1b[0m"
}

// header holds the common fields of the JSON documents that p2pctl itself creates.
var header = adminapi.Document{SchemaVersion: adminapi.SchemaVersion}
