package trust

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestInvalidTokensAreRefused(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		unknown := newToken(a.State().anchor())
		wrong := farm.token(a, 1)
		wrong.secret[7]++
		old := farm.token(a, 1)
		deleted := farm.token(a, 1)
		if err := a.DeleteToken(t.Context(), deleted.ID()); err != nil {
			t.Fatal(err)
		}
		if err := a.DeleteToken(t.Context(), deleted.ID()); !errors.Is(err, ErrNoToken) {
			t.Errorf("DeleteToken() again = %v; want ErrNoToken", err)
		}
		used := farm.token(a, 1)
		if err := farm.open("first").Join(t.Context(), used, []string{"a"}); err != nil {
			t.Fatal(err)
		}
		for _, c := range []struct {
			name  string
			token Token
			after time.Duration
			want  error
		}{
			{"unknown", unknown, 0, ErrBadToken},
			{"wrong-secret", wrong, 0, ErrBadToken},
			{"deleted", deleted, 0, ErrBadToken},
			{"used-by-another-node", used, 0, ErrTokenUsedUp},
			{"expired", old, time.Hour, ErrTokenExpired},
		} {
			time.Sleep(c.after)
			n := farm.open(c.name)
			if err := n.Join(t.Context(), c.token, []string{"a"}); !errors.Is(err, c.want) {
				t.Errorf("Join() with a token that is %s = %v; want %v", c.name, err, c.want)
			}
			if n.IsMember() || n.State().Epoch != 0 {
				t.Errorf("%s: member %v, epoch %d; want false, 0", c.name, n.IsMember(), n.State().Epoch)
			}
		}
		if list, err := a.Tokens(t.Context()); err != nil || len(list) != 0 {
			t.Errorf("Tokens() after an hour = %v, %v; want none", list, err)
		}
		for key := range farm.catalog {
			if strings.HasPrefix(key, tokenKeys) {
				t.Errorf("the catalog still has %s", key)
			}
		}
	})
}

func TestALostReplyUsesATokenOnce(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		token := farm.token(a, 1)
		failed := 0
		farm.mu.Lock()
		farm.swapFault = func(_, key string) error { // between the two records that change
			if strings.HasPrefix(key, nodeKeysKey) && failed < 2 {
				failed++
				return errNoQuorum
			}
			return nil
		}
		farm.mu.Unlock()
		b := farm.open("b")
		if err := b.Join(t.Context(), token, []string{"a"}); err != nil {
			t.Fatalf("Join() = %v", err)
		}
		if failed != 2 {
			t.Errorf("%d failures; want 2", failed)
		}
		if err := b.ca.dir.remove(certFile); err != nil { // as if the reply were lost
			t.Fatal(err)
		}
		if err := farm.open("b").Join(t.Context(), token, []string{"a"}); err != nil {
			t.Errorf("Join() again with the same key = %v", err)
		}
		if list, err := a.Tokens(t.Context()); err != nil || len(list) != 1 || list[0].Used != 1 {
			t.Errorf("Tokens() = %+v, %v; want one use", list, err)
		}
	})
}

func TestVotersCountEachUseOfATokenOnce(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(3, "a", "b", "c")
		token := farm.token(farm.node("a"), 10)
		done := make(chan error)
		for i := range 15 {
			n := farm.open(fmt.Sprint("n", i))
			go func() { done <- n.Join(t.Context(), token, []string{string(rune('a' + i%3))}) }()
		}
		joined, usedUp := 0, 0
		for range 15 {
			switch err := <-done; {
			case err == nil:
				joined++
			case errors.Is(err, ErrTokenUsedUp):
				usedUp++
			default:
				t.Errorf("Join() = %v", err)
			}
		}
		if joined != 10 || usedUp != 5 {
			t.Errorf("%d nodes joined, for %d the token was used up; want 10, 5", joined, usedUp)
		}
	})
}

func TestAThousandWrongTokensAreCheap(t *testing.T) {
	withFarm(t, Config{MaxHandshakesPerIP: 256}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		good := farm.token(a, 1)
		synctest.Wait()
		before, began := farm.reads.Load(), time.Now()
		id := a.State().anchor()
		const many = 1000
		done := make(chan error)
		guesser := farm.open("guesser")
		if _, err := guesser.credentials.request(); err != nil { // makes the key
			t.Fatal(err)
		}
		for range 20 {
			go func() {
				for range many / 20 {
					_, _, err := guesser.enrollment.client.join(t.Context(), "a", newToken(id))
					done <- err
				}
			}()
		}
		refused := 0
		for range many {
			switch err := <-done; {
			case errors.Is(err, ErrBadToken):
				refused++
			case !errors.Is(err, errBusy):
				t.Fatalf("join() with a wrong token = %v; want ErrBadToken or errBusy", err)
			}
		}
		took := time.Since(began)
		if most := wrongTokensBurst + int(took.Seconds()*wrongTokensPerSecond) + 1; refused > most {
			t.Errorf("%d of %d requests got ErrBadToken in %v; want at most %d", refused, many, took, most)
		}
		if reads := farm.reads.Load() - before; reads > 4+4*int64(took.Seconds()+1) {
			t.Errorf("%d wrong tokens cost %d reads of the catalog in %v; want four a second", many, reads, took)
		}
		if err := farm.open("b").Join(t.Context(), good, []string{"a"}); err != nil {
			t.Errorf("Join() with a good token = %v", err)
		}
	})
}
