//go:build linux

package main

import "testing"

func TestPullBoundUsesSlowerLink(t *testing.T) {
	for _, c := range []struct{ upstream, link, want float64 }{{10, 20, 100}, {40, 20, 50}, {20, 20, 50}} {
		if got := pullBound(1000, c.upstream, c.link, 8); got != c.want {
			t.Errorf("pullBound(1000, %v, %v, 8) = %v; want %v", c.upstream, c.link, got, c.want)
		}
	}
}
