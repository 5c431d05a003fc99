package main

import (
	"bytes"
	"strings"
	"testing"
)

func TestPushReportDetectsMissingReplicas(t *testing.T) {
	p := &pushReport{
		Host:   "a",
		Blobs:  2,
		Copies: 3,
		Kept:   []keptReport{{"a", 2, 20, 0}, {"b", 2, 20, 0}, {"c", 1, 10, 0}},
	}

	if err := p.checkCopies(); err == nil || !strings.Contains(err.Error(), "5 copies of 2 blobs") {
		t.Errorf("checkCopies() with 5 of 6 copies = %v; want an error that reports the count", err)
	}

	p.Kept[2] = keptReport{"c", 2, 20, 1}
	p.UnderreplicatedBlobs = 1
	if err := p.checkCopies(); err != nil {
		t.Errorf("checkCopies() with 6 of 6 copies = %v; want nil", err)
	}
	if err := p.checkUnderreplicated(); err == nil {
		t.Error("checkUnderreplicated() with an under-replicated blob = nil; want an error")
	}

	var out bytes.Buffer
	p.print(&out)
	const want = `  host  hosted blobs  hosted bytes  below copies
     a             2          20 B             0
     b             2          20 B             0
     c             2          20 B             1

Pushed          0 B in 0.00 s, 0 B/s, acknowledged when 3 hosts had each blob on disk
Copies          6 copies of 2 blobs, 60 B; 1 blobs have fewer than 3 copies

`
	if out.String() != want {
		t.Errorf("printed push report =\n%s\nwant\n%s", &out, want)
	}
}
