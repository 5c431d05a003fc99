package textfile_test

import (
	"io"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/support/textfile"
)

func TestNewReader(t *testing.T) {
	for raw, want := range map[string]string{
		"":                            "",
		"a":                           "a",
		"K\xf6ln":                     "K\xf6ln", // a password need not be UTF-8
		"\ufeffab\r\n":                "ab\r\n",
		"\xff\xfea\x00\xf6\x00\n\x00": "aö\n",
		"\xfe\xff\x00a":               "a",
	} {
		if got, err := io.ReadAll(textfile.NewReader(strings.NewReader(raw))); err != nil || string(got) != want {
			t.Errorf("reading %q = %q, %v; want %q", raw, got, err, want)
		}
	}
}
