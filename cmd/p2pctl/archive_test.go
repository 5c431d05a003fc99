package main

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// Operators move the tags on "replaced" lines back to the printed digest, which must not undo a rollback.
func TestImportTextReportsRolledBackTag(t *testing.T) {
	parse := func(tag, hexDigit string) oci.Image {
		t.Helper()
		name, err := oci.ParseImage("example.com/web:" + tag + "@sha256:" + strings.Repeat(hexDigit, 64))
		if err != nil {
			t.Fatal(err)
		}
		return name
	}
	name := parse("stable", "a")
	old := parse("stable", "b").Digest
	const replaced = "replaced example.com/web:stable, which was "

	for _, row := range []struct {
		kind      string
		wasPinned bool      // at another digest
		pin       oci.Image // after the import
		want      string
	}{
		{imageapi.Hosted, false, name, "example.com/web:stable was already pinned at " + name.Digest.String()},
		{imageapi.Hosted, false, parse("other", "a"), replaced + "hosted at " + old.String()},
		{imageapi.Hosted, true, name, replaced + "pinned at " + old.String()},
		{imageapi.Cached, false, name, replaced + "cached at " + old.String()},
	} {
		var r adminapi.ImageResult
		r.Replaced = []imageapi.Replacement{{Name: name, Old: old, Kind: row.kind, Pinned: row.wasPinned}}
		r.Pins = []imageapi.Pin{{Name: row.pin}}

		if got := importText(r); got != row.want+"\n" {
			t.Errorf("importText(%+v) with pin %s = %q; want %q", r.Replaced, row.pin, got, row.want)
		}
	}
}
