package testfarm_test

import (
	"bytes"
	"encoding/base64"
	"net/http"
	"slices"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"
)

// A password takes long to hash on purpose. Only the first push with a login may cost that time, at the node and at the leader.
func TestOnlyTheFirstPushWithALoginHashesThePassword(t *testing.T) {
	t.Parallel()
	open := withTokens(t, 1, 1).Nodes[1]
	f := withTokens(t, 1, 1)
	server, agent := f.Nodes[0], f.Nodes[1]
	began := time.Now()
	hash, err := bcrypt.GenerateFromPassword([]byte("a"), bcrypt.DefaultCost)
	if err != nil {
		t.Fatal(err)
	}
	hashing := time.Since(began)
	without, with := hostedAt(t, open, "team/app"), hostedAt(t, agent, "team/app")
	m := without.small(5700, "latest")
	with.small(5700, "latest")
	if _, err := server.Admin().SetUsers(t.Context(), []byte("alice:"+string(hash)+"\n")); err != nil {
		t.Fatal(err)
	}
	put := func(app hosted, login ...string) time.Duration {
		began := time.Now()
		header := append([]string{"Content-Type", m.mediaType}, login...)
		app.want(http.StatusCreated, http.MethodPut, "/manifests/latest", bytes.NewReader(m.raw), header...)
		return time.Since(began)
	}
	alice := []string{"Authorization", "Basic " + base64.StdEncoding.EncodeToString([]byte("alice:a"))}
	first := put(with, alice...)
	var unchecked, checked []time.Duration
	for range 50 { // in turn, so that a busy machine slows both
		unchecked, checked = append(unchecked, put(without)), append(checked, put(with, alice...))
	}
	slices.Sort(unchecked)
	slices.Sort(checked)
	a, b := unchecked[len(unchecked)/2], checked[len(checked)/2] // the medians
	t.Logf("PUT of a hosted tag: %v without users, %v with a login that is remembered (%.2f times), %v with a new one; hashing takes %v",
		a, b, float64(b)/float64(a), first, hashing)
	if b-a > hashing {
		t.Errorf("a login that is remembered makes a push %v slower; want less than hashing its password takes: %v", b-a, hashing)
	}
}
