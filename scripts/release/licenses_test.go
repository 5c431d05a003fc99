package main

import (
	"errors"
	"strings"
	"testing"
	"testing/fstest"
)

func TestReadLicensesRequiresTopLevelLicense(t *testing.T) {
	module := fstest.MapFS{
		"NOTICE.txt":     {Data: []byte("a notice")},
		"COPYRIGHT":      {Data: []byte("a holder")},
		"PATENTS":        {Data: []byte("a grant")},
		"copied/LICENSE": {Data: []byte("another licence")},
		"license.go":     {Data: []byte("package module")},
	}

	if _, err := readLicenses(module); !errors.Is(err, errNoLicense) {
		t.Errorf("readLicenses() without a top-level license = %v; want errNoLicense", err)
	}

	module["COPYING"] = &fstest.MapFile{Data: []byte("the licence")}
	text, err := readLicenses(module)
	for part, want := range map[string]bool{
		"the licence":     true,
		"a notice":        true,
		"another licence": true,
		"package module":  false,
		"a holder":        true,
		"a grant":         true,
	} {
		if err != nil || strings.Contains(string(text), part) != want {
			t.Errorf("readLicenses() = %q, %v; want text that includes %q: %v", text, err, part, want)
		}
	}
}
