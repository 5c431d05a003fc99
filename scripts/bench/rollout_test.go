//go:build linux

package main

import "testing"

func TestMinimumPullTimeDependsOnSlowerLink(t *testing.T) {
	for _, c := range []struct{ upstream, link, want float64 }{{10, 20, 100}, {40, 20, 50}, {20, 20, 50}} {
		if got := pullBound(1000, c.upstream, c.link, 8); got != c.want {
			t.Errorf("minimum time for 8 hosts to pull 1000 bytes at upstream rate %v and host rate %v = %v; want %v",
				c.upstream, c.link, got, c.want)
		}
	}
}
