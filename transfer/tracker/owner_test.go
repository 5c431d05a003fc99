package tracker

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	"github.com/pullonce/pullonce/ring"
)

// search asks for the owner of a key whose owners are, in this order, b, c, d and a. It returns who was asked; "here" is a
// itself.
func search(t *testing.T, a *testNode, answers map[string]error, change func(*Search)) (asked []string, err error) {
	t.Helper()
	answer := func(id string) error {
		asked = append(asked, id)
		err := answers[id]
		if err == nil && slices.Index(asked, id) < len(asked)-1 {
			return nil
		}
		return err
	}
	s := Search{
		Owner: func(_ *ring.View, without []string) string {
			for _, id := range []string{"b", "c", "d", "a"} {
				if !slices.Contains(without, id) {
					return id
				}
			}
			return ""
		},
		Ask:   func(_ context.Context, m member.Member, _ []string) error { return answer(m.ID) },
		Here:  func(context.Context, []string, bool) error { return answer("here") },
		Limit: NewFallbackLimit(),
	}
	if change != nil {
		change(&s)
	}
	err = a.AskOwner(t.Context(), s)
	return asked, err
}

func TestOwnerThenSuccessorThenUpstream(t *testing.T) {
	lost := func(id string) error { return &LostError{id, errors.New("gone")} }
	lie := &FalseError{"b", &oci.MismatchError{Piece: -1}}
	for name, c := range map[string]struct {
		answers map[string]error
		change  func(*Search)
		want    []string
		err     error
	}{
		"the owner answers":              {nil, nil, []string{"b"}, nil},
		"the owner knows that it is not": {map[string]error{"b": oci.ErrNotFound}, nil, []string{"b"}, oci.ErrNotFound},
		"the owner is lost":              {map[string]error{"b": lost("b")}, nil, []string{"b", "c"}, nil},
		"the owner lies":                 {map[string]error{"b": lie}, nil, []string{"b", "c"}, nil},
		"the owner names another":        {map[string]error{"b": &MovedError{"d"}}, nil, []string{"b", "d"}, nil},
		"the owner has no upstream":      {map[string]error{"b": oci.ErrUnavailable}, nil, []string{"b", "c"}, nil},
		"two owners have no upstream":    {map[string]error{"b": oci.ErrUnavailable, "c": oci.ErrUnavailable}, nil, []string{"b", "c", "here"}, nil},
		"nobody has an upstream": {
			map[string]error{"b": oci.ErrUnavailable, "c": oci.ErrUnavailable, "here": oci.ErrUnavailable}, nil, []string{"b", "c", "here"}, oci.ErrUnavailable,
		},
		"one is avoided": {nil, func(s *Search) { s.Without = []string{"b"} }, []string{"c"}, nil},
		"this node names a holder": {
			map[string]error{"here": &MovedError{"d"}}, func(s *Search) { s.Without = []string{"b", "c", "d"} }, []string{"here", "d"}, nil,
		},
		"this node has no upstream": {
			map[string]error{"here": oci.ErrUnavailable}, func(s *Search) {
				owner := s.Owner
				s.Owner = func(v *ring.View, without []string) string {
					if !slices.Contains(without, "a") {
						return "a"
					}
					return owner(v, without)
				}
			}, []string{"here", "b"}, nil,
		},
		"a hosted name that nobody has": {
			map[string]error{"here": oci.ErrUnavailable}, func(s *Search) { s.Hosted, s.Without = true, []string{"b", "c", "d"} }, []string{"here"}, oci.ErrUnavailable,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a := newTestFarm(t).nodes("a", "b", "c", "d")[0]
				asked, err := search(t, a, c.answers, c.change)
				if !slices.Equal(asked, c.want) || !errors.Is(err, c.err) || (err == nil) != (c.err == nil) {
					t.Errorf("AskOwner asked %v and returned %v; want %v and %v", asked, err, c.want, c.err)
				}
			})
		})
	}
}

func TestANodeThatReachesNobodyNeedsPermissionToReadTheUpstream(t *testing.T) {
	for _, may := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			f := newTestFarm(t)
			a := f.nodes("a", "b", "c", "d")[0]
			a.cfg.UpstreamFallback = may
			for _, id := range []string{"b", "c", "d"} {
				f.cutOff(id, true)
			}
			answers := make(map[string]error)
			for _, id := range []string{"b", "c", "d"} {
				answers[id] = &LostError{id, errors.New("no answer")}
			}
			began := time.Now()
			asked, err := search(t, a, answers, nil)
			if may && (err != nil || a.Fallbacks() != 1) || !may && !errors.Is(err, oci.ErrUnavailable) {
				t.Errorf("with permission %v: AskOwner asked %v and returned %v, with %d fallbacks", may, asked, err, a.Fallbacks())
			}
			if took := time.Since(began); took > 2*time.Second {
				t.Errorf("it took %v; want the other nodes probed at once", took)
			}
		})
	}
}

// On a busy host, each probe takes seconds (P3).
func TestPassingOverLostNodesCountsAsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newTestFarm(t).nodes("a", "b", "c", "d")[0]
		var client progress.Meter
		client.Note()
		ctx, watchdog := client.Watch(t.Context(), 10*time.Second, oci.ErrUnavailable)
		defer watchdog.Stop()
		err := a.AskOwner(ctx, Search{
			Owner: func(_ *ring.View, without []string) string { return []string{"b", "c", "d", "a"}[len(without)] },
			Ask: func(_ context.Context, m member.Member, _ []string) error {
				time.Sleep(5 * time.Second)
				return &LostError{m.ID, errors.New("no answer")}
			},
			Here: func(context.Context, []string, bool) error { return nil }, Limit: NewFallbackLimit(),
		})
		if err != nil {
			t.Errorf("AskOwner = %v; want nil", err)
		}
	})
}

func TestOnlyNodesThatDoNotAnswerCountAsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		a := f.nodes("a", "b", "c", "d")[0]
		f.cutOff("d", true)
		without, _ := a.probeOthers(t.Context(), []string{"b"}) // b answers, but this search has passed it over
		slices.Sort(without)
		if want := []string{"b", "d"}; !slices.Equal(without, want) {
			t.Errorf("probeOthers(b) = %v; want %v", without, want)
		}
		if lost := a.network.Lost(); !slices.Equal(lost, []string{"d"}) {
			t.Errorf("nodes %v count as lost; want d alone", lost)
		}
	})
}

func TestASearchThatIsSentInACircleEndsAtTheUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newTestFarm(t).nodes("a", "b", "c", "d")[0]
		asked, err := search(t, a, map[string]error{"b": &MovedError{"c"}, "c": &MovedError{"b"}}, nil)
		if err != nil || asked[len(asked)-1] != "here" || len(asked) > maxTries+1 {
			t.Errorf("AskOwner asked %d nodes, at last %s, and returned %v; want the upstream in the end", len(asked), asked[len(asked)-1], err)
		}
	})
}

func TestAnOwnerThatStopsWhileItIsAskedIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("a", "b", "c")
		_, d := ownedBy(t, all[0].known.View(), "b", "document")
		q := Question{Kind: StatBlob, Repository: testRepo, Reference: oci.Reference{Digest: d}}
		here := func(context.Context) (Answer, error) { return Answer{MediaType: "here"}, nil }
		if a, err := all[0].Ask(t.Context(), d.String(), q, here); err != nil || a.MediaType != all[0].known.View().OwnerOfWithout(d.String()) {
			t.Errorf("Ask = %q, %v; want the owner's answer", a.MediaType, err)
		}
		owner := all[0].known.View().OwnerOfWithout(d.String())
		for _, n := range all[1:] {
			if n.id == owner {
				n.stop()
			}
		}
		want := all[0].known.View().OwnerOfWithout(d.String(), owner)
		if want == "a" {
			want = "here"
		}
		if a, err := all[0].Ask(t.Context(), d.String(), q, here); owner != "a" && (err != nil || a.MediaType != want) {
			t.Errorf("Ask after the owner's end = %q, %v; want the answer of %s", a.MediaType, err, want)
		}
	})
}

func TestMembersThatAreGoneAreNotAsked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newTestFarm(t).nodes("a", "b", "c", "d")[0]
		a.known.setGone("b")
		a.known.setGone("c")
		if asked, err := search(t, a, nil, nil); err != nil || !slices.Equal(asked, []string{"d"}) {
			t.Errorf("AskOwner asked %v and returned %v; want d alone", asked, err)
		}
	})
}

func TestALiveOwnerKeepsItsNamesWhileOthersAreLost(t *testing.T) {
	var members []member.Member
	for i := range 14 {
		members = append(members, member.Member{ID: fmt.Sprint("n", i), Egress: true})
	}
	view, lost := ring.NewBuilder(64).Update(members), []string{"n1", "n3", "n5", "n7", "n9", "n11", "n13"}
	for i := range 1000 {
		key := fmt.Sprint(i)
		first, got := view.OwnerOf(key), Owner(view, key, lost)
		moved := got != first
		if slices.Contains(lost, got) || moved != slices.Contains(lost, first) {
			t.Fatalf("Owner(%s) without %v = %s, and %s with them; want only the names of lost members to move", key, lost, got, first)
		}
	}
}
