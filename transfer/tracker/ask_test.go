package tracker

import (
	"context"
	"fmt"
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestOnlyServersSayWhatAnUpstreamHasAnswered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t, "c", "d", "e")
		all := f.nodes("a", "b", "c", "d", "e")
		ask := func(n *testNode, key string) string {
			t.Helper()
			a, err := n.Ask(t.Context(), key, Question{Kind: ListTags, Repository: testRepo}, func(context.Context) (Answer, error) {
				return Answer{MediaType: n.id}, nil
			})
			if err != nil {
				t.Fatalf("Ask of %s: %v", n.id, err)
			}
			return a.MediaType
		}
		owned := map[string]int{}
		for i := range 100 {
			key := fmt.Sprint("docker.io/library/app:", i)
			owner := ask(all[0], key)
			owned[owner]++
			for _, n := range all[1:] {
				if got := ask(n, key); got != owner {
					t.Errorf("%s asked %s about %s and a asked %s; want the same node", n.id, got, key, owner)
				}
			}
		}
		if owned["a"] < 20 || owned["b"] < 20 || owned["a"]+owned["b"] != 100 {
			t.Errorf("owners of 100 names: %v; want the servers a and b alone, about half each", owned)
		}
		all[0].stop()
		if got := ask(all[2], "docker.io/library/app:1"); got != "b" {
			t.Errorf("%s answered without a; want the other server, b", got)
		}
		all[1].stop()
		if got := ask(all[2], "docker.io/library/app:1"); got != "c" {
			t.Errorf("%s answered without a server; want c to ask the upstream itself", got)
		}
		for _, n := range all[2:] {
			if got := n.asked.Load(); got != 0 {
				t.Errorf("%s, an agent, was asked %d times; want never", n.id, got)
			}
		}
	})
}

func TestAServerFindsAManifestThroughItsOwnerOnTheRing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t, "b", "c", "d")
		all := f.nodes("a", "b", "c", "d")
		a, c := all[0], all[2]
		time.Sleep(time.Minute)
		data, d := ownedBy(t, a.known.View(), "b", "elsewhere")
		c.keep(t, data)
		time.Sleep(time.Second)
		if got, ok := a.AskHolders(t.Context(), d, false); !ok || string(got) != string(data) {
			t.Errorf("AskHolders = %v, %v; want the manifest that c has announced to b", got, ok)
		}
		_, missing := ownedBy(t, a.known.View(), "b", "nowhere")
		f.cutOff("d", true) // a question to it would take a second
		all[3].stop()
		began := time.Now()
		if _, ok := a.AskHolders(t.Context(), missing, false); ok || time.Since(began) > 0 {
			t.Errorf("AskHolders of a manifest that nobody has = %v after %v; want only its owner asked", ok, time.Since(began))
		}
	})
}

func TestOnlyServersAreAskedForTheirCachedAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t, "c").nodes("a", "b", "c")
		want := Answer{
			Digest: oci.FromBytes(oci.SHA256, nil), MediaType: "a/b", Size: 1, Body: []byte("x"), Link: "next", Filtered: true,
			Private: true, Shared: true, Gone: true, Age: time.Second, Stale: true,
		}
		all[1].answer = &want
		if got := all[0].AskServers(t.Context(), Question{Kind: ListTags, Repository: testRepo}); !reflect.DeepEqual(got, []Answer{want}) {
			t.Errorf("AskServers = %+v; want only the answer of b, %+v", got, want)
		}
	})
}

func TestAFalseManifestIsRefusedAndItsSenderIsNoHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t).nodes("a", "b", "c")
		data, d := ownedBy(t, all[0].known.View(), "b", "manifest")
		all[0].AddHolder(d, "b")
		all[1].answer, all[2].answer = &Answer{Body: []byte("forged")}, &Answer{Body: data}
		q := Question{Kind: GetManifest, Repository: testRepo, Reference: oci.Reference{Digest: d}}
		a, err := all[0].Ask(t.Context(), d.String(), q, func(context.Context) (Answer, error) { return Answer{Body: data}, nil })
		if err != nil || string(a.Body) != string(data) || all[1].asked.Load() != 1 {
			t.Errorf("Ask = %q, %v, after %d questions to the owner; want the true manifest after one", a.Body, err, all[1].asked.Load())
		}
		if got := all[0].Holders(d, nil, 1); len(got) != 0 {
			t.Errorf("Holders = %q; want none", got)
		}
	})
}
