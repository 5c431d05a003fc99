package catalog

import (
	"context"
	"errors"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func digestOf(text string) oci.Digest { return oci.FromBytes(oci.SHA256, []byte(text)) }

// push puts a manifest with one layer and a tag.
func (f *fakeNode) push(repository, tag, text string) error {
	layer := oci.FromBytes(oci.SHA256, []byte("layer of "+text))
	for _, do := range []Action{
		AddRepoLink{Repository: repository, Digest: layer, Size: 7},
		PutManifest{
			Repository: repository,
			Descriptor: oci.Descriptor{MediaType: "m", Digest: oci.FromBytes(oci.SHA256, []byte(text)), Size: 5},
			Blobs:      []oci.Digest{layer},
			Tags:       []string{tag},
		},
	} {
		if r, err := f.catalog.Apply(context.Background(), "", do); errors.Join(err, r.Err) != nil {
			return errors.Join(err, r.Err)
		}
	}
	return nil
}

// reads fails the test unless a tag names that text on every node.
func (n *fakeNetwork) reads(repository, tag, text string) {
	n.t.Helper()
	for _, id := range n.ids() {
		f := n.running(id)
		if f == nil {
			continue
		}
		got, ok, err := f.catalog.Tag(context.Background(), repository, tag, false)
		if want := oci.FromBytes(oci.SHA256, []byte(text)); err != nil ||
			ok != (text != "") || ok && got.Digest != want {
			n.t.Errorf("Tag(%s, %s) on %s = %v, %v, %v; want %q", repository, tag, id, got, ok, err, text)
		}
	}
}

func TestEveryNodeAnswersQuestions(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := append(n.farmOf(7), n.addAgent("agent"))
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		if err := all[6].push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}
		n.reads("r", "t", "x")
		n.reads("r", "u", "")
		if _, err := all[0].catalog.Apply(t.Context(), "",
			AddRepoLink{Repository: "q", Digest: digestOf("loose"), Size: 3}); err != nil {
			t.Fatal(err)
		}
		d := oci.FromBytes(oci.SHA256, []byte("x"))
		ctx := t.Context()
		for _, f := range all {
			c := f.catalog
			m, err := c.Manifest(ctx, "r", d, false)
			if err != nil || m.Descriptor.Size != 5 {
				t.Errorf("Manifest on %s = %+v, %v; want x", f.id, m, err)
			}
			if _, err := c.Manifest(ctx, "q", d, false); !errors.Is(err, oci.ErrNotFound) {
				t.Errorf("Manifest of another repository on %s = %v; want %v", f.id, err, oci.ErrNotFound)
			}
			list, known, err := c.Tags(ctx, "r", "", 10, false)
			names, err2 := c.Repositories(ctx, "", 10, false)
			link, linked, err4 := c.RepoLink(ctx, "r", m.Blobs[0], false)
			holds, err5 := c.Holds(ctx, d, false)
			if err := errors.Join(err, err2, err4, err5); err != nil || !known || len(list) != 1 || len(names) != 1 ||
				!linked || !link.Used || link.Size != 7 || !holds {
				t.Errorf("on %s: %v %v %v %v %v %v %v", f.id, err, known, list, names, linked, link, holds)
			}
			layer := m.Blobs[0]
			all, err2 := c.HoldsAll(ctx, []oci.Digest{layer, digestOf("nobody's"), d}, false)
			unused, next, err3 := c.Unused(ctx, time.Now(), RepoLinkCursor{}, 10)
			index, err4 := c.Index(ctx)
			if err := errors.Join(err2, err3, err4); err != nil || !slices.Equal(all, []bool{true, false, true}) ||
				len(unused) != 1 ||
				unused[0].Digest != digestOf("loose") || unused[0].Size != 3 || next != nil || index < link.Index {
				t.Errorf("on %s: %v %v %v %v %d", f.id, err, all, unused, next, index)
			}
			if _, _, err := c.Tag(ctx, "r", "t", true); err != nil {
				t.Errorf("stale Tag on %s = %v; want none", f.id, err)
			}
		}
	})
}

func TestAnAgentAsksServersAndChangesNothing(t *testing.T) {
	seeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		n.users = noUsers{}
		servers := n.startServers(3)
		agent := n.addAgent("agent")
		agent.start()
		n.votersAre(10*time.Second, 3)
		if err := servers[0].push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}
		c := agent.catalog
		if s := c.Status(); s.State != Agent ||
			c.local.current() != nil || !slices.Equal(c.Servers(), []string{"a", "b", "c"}) {
			t.Errorf("Status() = %+v, Servers() = %v; want an agent without a replica that knows three servers",
				s, c.Servers())
		}
		_, readErr := c.Setting(t.Context(), "k", true)
		_, restoreErr := c.Restore(t.Context(), RestoreOptions{Force: true})
		for _, err := range []error{readErr, restoreErr, agent.set("k", "v"), c.Backup(t.Context(), io.Discard)} {
			if !errors.Is(err, oci.ErrDenied) {
				t.Errorf("a call for servers = %v; want %v", err, oci.ErrDenied)
			}
		}
		time.Sleep(5 * time.Second)
		servers[0].crash()
		servers[1].crash()
		time.Sleep(time.Minute)
		if g, isLocal, err := c.Grant(t.Context(), ""); err != nil || isLocal || !g.Wrong {
			t.Errorf("Grant without a quorum = %+v, %v, %v; want the answer of the last server", g, isLocal, err)
		}
		if tag, _, err := c.Tag(t.Context(), "r", "t", true); tag.Digest != digestOf("x") {
			t.Errorf("stale Tag without a quorum = %v, %v; want x", tag, err)
		}
	})
}
