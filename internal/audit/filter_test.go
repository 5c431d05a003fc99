package audit_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/oci"
)

func image(t *testing.T, text string) oci.Image {
	t.Helper()
	i, err := oci.ParseImage(text)
	if err != nil {
		t.Fatal(err)
	}
	return i
}

func TestFilterSelectsEvents(t *testing.T) {
	d := oci.FromBytes(oci.SHA256, []byte("a"))
	other := oci.FromBytes(oci.SHA256, []byte("b"))
	ctx := audit.WithActor(t.Context(), audit.Actor{User: `a"<b>`})
	push := audit.New(ctx, audit.Push, image(t, "farm.internal/team/app:v1").At(d))
	block := audit.New(audit.WithActor(ctx, audit.Actor{LocalUser: "root"}), audit.Block).On(d.String())

	for _, c := range []struct {
		name        string
		filter      audit.Filter
		push, block bool
	}{
		{"nothing", audit.Filter{}, true, true},
		{"repository", audit.Filter{Image: image(t, "farm.internal/team/app")}, true, false},
		{"prefix of the repository", audit.Filter{Image: image(t, "farm.internal/team")}, false, false},
		{"tag", audit.Filter{Image: image(t, "farm.internal/team/app:v1")}, true, false},
		{"other tag", audit.Filter{Image: image(t, "farm.internal/team/app:v")}, false, false},
		{"digest", audit.Filter{Image: oci.Image{Digest: d}}, true, true},
		{"digest in a repository", audit.Filter{Image: image(t, "docker.io/team/app").At(d)}, false, true},
		{"other digest", audit.Filter{Image: oci.Image{Digest: other}}, false, false},
		{"short digest", audit.Filter{ShortDigest: d.Hex()[:6]}, true, true},
		{"middle of the digest", audit.Filter{ShortDigest: d.Hex()[1:7]}, false, false},
		{"farm user", audit.Filter{User: `a"<b>`}, true, false},
		{"local user", audit.Filter{User: "root"}, false, true},
		{"action", audit.Filter{Actions: []audit.Action{audit.Block}}, false, true},
		{"ID", audit.Filter{ID: push.ID}, true, false},
		{"later time", audit.Filter{Since: block.Time.Add(time.Second)}, false, false},
	} {
		_, hasPush := c.filter.Decoder()(push.Encode())
		_, hasBlock := c.filter.Decoder()(block.Encode())
		if hasPush != c.push || hasBlock != c.block {
			t.Errorf("filter by %s selects push %t and block %t; want %t and %t",
				c.name, hasPush, hasBlock, c.push, c.block)
		}
	}
}

func TestEncodeLimitsSize(t *testing.T) {
	e := audit.New(t.Context(), audit.Remove).Because(strings.Repeat("\x00", 1<<20))
	for range 5000 {
		e.Images = append(e.Images, image(t, "farm.internal/team/app:v1"))
	}

	raw := e.Encode()
	var got audit.Event
	if err := json.Unmarshal(raw, &got); err != nil || len(raw) > 60<<10 || len(got.Images)+got.Omitted != 5000 {
		t.Errorf("Encode() = %d bytes with %d images and %d omitted, %v; want at most 60 KiB that count 5000 images",
			len(raw), len(got.Images), got.Omitted, err)
	}
}

// Decoding 100,000 events takes about a second, and the dashboard looks for deployments every second.
func TestDecoderRejectsSimilarEventsWithoutDecoding(t *testing.T) {
	repo := oci.Repository{Upstream: "farm.internal", Path: "team/api-worker"}
	raw := audit.New(t.Context(), audit.Pin, oci.Image{Repository: repo, Tag: "build-12"}).Encode()

	for _, f := range []audit.Filter{
		{Actions: []audit.Action{audit.Warm, audit.Rollback}},
		{Image: oci.Image{Repository: oci.Repository{Upstream: "farm.internal", Path: "team/api"}}},
		{Image: oci.Image{Repository: oci.Repository{Upstream: "docker.io", Path: repo.Path}}},
		{Image: oci.Image{Repository: repo, Tag: "build-1"}},
	} {
		decode := f.Decoder()
		if allocations := testing.AllocsPerRun(100, func() { decode(raw) }); allocations > 0 {
			t.Errorf("rejecting an event with %+v takes %v allocations; want none", f, allocations)
		}
	}
}
