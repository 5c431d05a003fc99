package main

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestRemovedTextMentionsUnreachableHosts(t *testing.T) {
	const notice = "Unreachable hosts remove the image when they reconnect."
	r := imageapi.Result{Images: []imageapi.Image{{Kind: imageapi.Cached}}, RemovalRecorded: true}
	if got := removedText(r); strings.Contains(got, notice) {
		t.Errorf("removedText() without failures = %q; want no notice", got)
	}

	r.Failed = []imageapi.Host{{ID: "web-1"}}
	if got := removedText(r); !strings.Contains(got, notice) {
		t.Errorf("removedText() with an unreachable host = %q; want it to contain %q", got, notice)
	}
}

// A leader that runs an earlier release records no removal, so the operator must repeat the command.
func TestRemovedTextSuggestsRepeatByDigest(t *testing.T) {
	digest := "@sha256:" + strings.Repeat("a", 64)
	name, err := oci.ParseImage("docker.io/team/web:stable" + digest)
	if err != nil {
		t.Fatal(err)
	}

	r := imageapi.Result{Images: []imageapi.Image{{Name: name, Kind: imageapi.Cached}}}
	if got := removedText(r); strings.Contains(got, "image rm") {
		t.Errorf("removedText() without failures = %q; want no command", got)
	}

	r.Failed = []imageapi.Host{{ID: "web-1"}}
	for _, want := range []string{"p2pctl image rm docker.io/team/web" + digest + "\n", `"not found"`} {
		if got := removedText(r); !strings.Contains(got, want) {
			t.Errorf("removedText() with an unreachable host = %q; want it to contain %q", got, want)
		}
	}
}

// The erased tag is forgotten, and may belong to the corrected image by the time that the hosts are reachable.
func TestErasedTextSuggestsRepeatByDigest(t *testing.T) {
	name := oci.Image{Repository: oci.Repository{Upstream: "farm.internal", Path: "web"}}
	name.Digest = oci.FromBytes(oci.SHA256, nil)
	for want, images := range map[string][]imageapi.Image{name.String(): {{Name: name}}, "--all-deleted": nil} {
		r := imageapi.Result{Images: images, Erasure: &imageapi.Erasure{}, Failed: []imageapi.Host{{ID: "web-1"}}}
		if got := erasedText(r); !strings.Contains(got, "  p2pctl image erase "+want+"\n") {
			t.Errorf("erasedText() with an unreachable host = %q; want a command that erases %s", got, want)
		}
	}
}

// A printed command must move the tag that the containers use, or must not run as printed.
func TestPullLineMovesTagOfContainers(t *testing.T) {
	const local = "localhost:5000/"
	for _, c := range []struct{ upstream, address, kind, want string }{
		{"docker.io", "", imageapi.Cached, "docker pull docker.io/team/web:1\n"},
		{
			"ghcr.io", local, imageapi.Cached,
			"docker pull localhost:5000/ghcr.io/team/web:1 && " +
				"docker tag localhost:5000/ghcr.io/team/web:1 ghcr.io/team/web:1  # ",
		},
		{"farm.internal", local, imageapi.Hosted, "docker pull NAME:1  # "},
	} {
		name := oci.Image{Repository: oci.Repository{Upstream: c.upstream, Path: "team/web"}, Tag: "1"}
		i := imageapi.Image{Name: name, Kind: c.kind, Pull: c.address + name.Repository.String() + "@sha256:4f2a"}
		if got := pullLine(i, true); !strings.HasPrefix(got, "    "+c.want) {
			t.Errorf("pullLine(%s) = %q; want it to start with %q", name, got, c.want)
		}
	}
}

func TestHistoryTextReportsDeletions(t *testing.T) {
	for want, entry := range map[string]imageapi.Push{
		"tag deleted":       {TagDeleted: true},
		"tag deleted by ci": {TagDeleted: true, RemovedBy: "ci"},
		"removed by ci":     {TagDeleted: true, Removed: true, RemovedBy: "ci"},
	} {
		entry.Digest = oci.FromBytes("sha256", []byte("image"))
		a := &app{withHostNames: func(text string) string { return text }}
		got := a.historyText(imageapi.Result{History: []imageapi.Push{entry}})
		if !strings.HasSuffix(got, "  "+want+"\n") {
			t.Errorf("historyText(%+v) = %q; want the state %q", entry, got, want)
		}
	}
}
