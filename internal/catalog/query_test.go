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

// push adds a tagged manifest with one layer to the catalog. Both digests are derived from text.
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

// checkTag checks that the tag resolves to the digest of text on every running node. If text is empty, the tag must
// not exist.
func (n *fakeNetwork) checkTag(repository, tag, text string) {
	n.t.Helper()
	for _, id := range n.ids() {
		f := n.running(id)
		if f == nil {
			continue
		}

		got, ok, err := f.catalog.Tag(context.Background(), repository, tag, false)
		want := oci.FromBytes(oci.SHA256, []byte(text))
		if err != nil || ok != (text != "") || ok && got.Digest != want {
			n.t.Errorf("tag %s:%s on node %s = %v (found: %v, error: %v); want the digest of %q",
				repository, tag, id, got, ok, err, text)
		}
	}
}

func TestQueriesSucceedOnEveryNode(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := append(n.addServers(7), n.addAgent("agent"))
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)

		if err := all[6].push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}
		n.checkTag("r", "t", "x")
		n.checkTag("r", "u", "")

		unusedLink := AddRepoLink{Repository: "q", Digest: digestOf("loose"), Size: 3}
		if _, err := all[0].catalog.Apply(t.Context(), "", unusedLink); err != nil {
			t.Fatal(err)
		}

		d := oci.FromBytes(oci.SHA256, []byte("x"))
		ctx := t.Context()
		for _, f := range all {
			c := f.catalog
			m, err := c.Manifest(ctx, "r", d, false)
			if err != nil || m.Descriptor.Size != 5 {
				t.Errorf("Manifest() on %s = %+v, %v; want a manifest of size 5", f.id, m, err)
			}
			if _, err := c.Manifest(ctx, "q", d, false); !errors.Is(err, oci.ErrNotFound) {
				t.Errorf("Manifest(wrong repository) on %s = %v; want %v", f.id, err, oci.ErrNotFound)
			}

			tags, known, tagsErr := c.Tags(ctx, "r", "", 10, false)
			repos, reposErr := c.Repositories(ctx, "", 10, false)
			link, linked, linkErr := c.RepoLink(ctx, "r", m.Blobs[0], false)
			holds, holdsErr := c.Holds(ctx, d, false)
			err = errors.Join(tagsErr, reposErr, linkErr, holdsErr)
			if err != nil || !known || len(tags) != 1 || len(repos) != 1 ||
				!linked || !link.Used || link.Size != 7 || !holds {
				t.Errorf("node %s: error %v, tags %v (found: %v), repositories %v, layer link %v (found: %v), "+
					"manifest exists: %v; want 1 tag, 1 repository, a used link of size 7 and the manifest",
					f.id, err, tags, known, repos, link, linked, holds)
			}

			layer := m.Blobs[0]
			held, holdsErr := c.RetainsAll(ctx, []oci.Digest{layer, digestOf("nobody's"), d}, false)
			unused, next, unusedErr := c.Unused(ctx, time.Now(), RepoLinkCursor{}, 10)
			index, indexErr := c.Index(ctx)
			err = errors.Join(holdsErr, unusedErr, indexErr)
			if err != nil || !slices.Equal(held, []bool{true, false, true}) || len(unused) != 1 ||
				unused[0].Digest != digestOf("loose") || unused[0].Size != 3 || next != nil || index < link.Index {
				t.Errorf("node %s: error %v, blobs referenced %v, unused blobs %v (cursor: %v), index %d; "+
					"want [true false true], 1 unused blob of size 3 with no cursor, and an index of at least %d",
					f.id, err, held, unused, next, index, link.Index)
			}

			if _, _, err := c.Tag(ctx, "r", "t", true); err != nil {
				t.Errorf("stale Tag() on %s = %v; want nil", f.id, err)
			}
			n.waitFor(time.Minute, "a stale read on "+f.id+" to return the tag", func() bool {
				tag, ok, err := c.Tag(ctx, "r", "t", true)
				return err == nil && ok && tag.Digest == d
			})
		}
	})
}

// An agent has no replica and is denied server-only operations. It forwards stale reads and credential checks to a
// server, even without a quorum.
func TestAgentForwardsReadsAndCannotWrite(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		n.authorizer = denyAll{}
		servers := n.startServers(3)
		agent := n.addAgent("agent")
		agent.start()
		n.waitForVoters(10*time.Second, 3)
		if err := servers[0].push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}

		c := agent.catalog
		s := c.Status()
		if s.State != Agent || c.local.current() != nil || !slices.Equal(c.Servers(), []string{"a", "b", "c"}) {
			t.Errorf("Status() = %+v, Servers() = %v; want an agent with no replica and servers [a b c]",
				s, c.Servers())
		}

		_, readErr := c.Setting(t.Context(), "k", true)
		_, restoreErr := c.Restore(t.Context(), RestoreOptions{Force: true})
		for _, err := range []error{readErr, restoreErr, agent.set("k", "v"), c.Backup(t.Context(), io.Discard)} {
			if !errors.Is(err, oci.ErrDenied) {
				t.Errorf("server-only operation on an agent = %v; want %v", err, oci.ErrDenied)
			}
		}

		time.Sleep(5 * time.Second)
		servers[0].crash()
		servers[1].crash()
		time.Sleep(time.Minute)
		if g, isLocal, err := c.Grant(t.Context(), ""); err != nil || isLocal || !g.Wrong {
			t.Errorf("credential check without a quorum = %+v (local: %v, error: %v); want a denial from a server",
				g, isLocal, err)
		}
		if tag, _, err := c.Tag(t.Context(), "r", "t", true); tag.Digest != digestOf("x") {
			t.Errorf("stale Tag() without a quorum = %v, %v; want the digest of x", tag, err)
		}
	})
}
