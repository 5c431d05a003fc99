//go:build linux

package main

import (
	"slices"
	"testing"

	"github.com/pullonce/pullonce/test/netfarm"
)

func TestPageSectionsListEachBenchmarkOnce(t *testing.T) {
	var got, want []string
	for _, s := range sections() {
		got = append(got, s.figures...)
	}
	for _, f := range figures() {
		want = append(want, f.name)
	}

	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("benchmarks listed in the page's sections = %q; want %q", got, want)
	}
}

func TestDistantRegistryTableShowsAllResults(t *testing.T) {
	sizes := distantLayers()[0]
	cases := []distantCase{
		{engine: docker29, sizes: sizes, newFarm: true},
		{engine: docker29, sizes: sizes},
		{engine: containerd2, sizes: sizes},
		{engine: containerd2, sizes: sizes, creds: netfarm.Credentials{User: "bench"}},
	}
	r := &result{}
	for i, c := range cases {
		offset := float64(i) / 10
		c.record(r, 4e6, 5+offset, 6+offset, 1+offset)
	}

	got, err := distantGrid(r.Rows)
	if err != nil {
		t.Fatal(err)
	}

	const want = `| Engine | Image | Without a farm | Cold pull | Warm pull on a second host |
| --- | --- | --- | --- | --- |
| Docker 29 | 3-layer, 4 MB image, just after the farm has started | 5.0 s | **6.0 s** | Not measured |
| Docker 29 | 3-layer, 4 MB image | 5.1 s | **6.1 s** | **1.1 s** |
| containerd 2 | 3-layer, 4 MB image | 5.2 s | **6.2 s** | **1.2 s** |
| containerd 2 | 3-layer, 4 MB private image | 5.3 s | **6.3 s** | **1.3 s** |
`
	if got != want {
		t.Errorf("table of pull times from a distant registry =\n%s\nwant\n%s", got, want)
	}
}

func TestDistantRegistryTableRejectsUnknownLabel(t *testing.T) {
	if _, err := distantGrid([]*row{{What: "Time for a push"}}); err == nil {
		t.Error("rendering a table row with an unknown label succeeded; want an error")
	}
}
