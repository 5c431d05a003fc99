package farmtest

import (
	"bytes"
	"encoding/base64"
	"net/http"
	"slices"
	"syscall"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/test/testfarm"
)

// Only a user's first push may incur the cost of password hashing, which is deliberately slow. Both the receiving node
// and the leader must cache the result.
func TestPushCachesPasswordVerification(t *testing.T) {
	testfarm.TestAlone(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		app := testfarm.HostedAt(t, f.Nodes[1], "team/app")
		m := app.PushSmallImage(5700, "latest")

		var hash []byte
		hashing := cpuTime(t, func() { hash, _ = bcrypt.GenerateFromPassword([]byte("a"), bcrypt.DefaultCost) })
		if _, err := f.Nodes[0].Admin().SetUsers(t.Context(), []byte("alice:"+string(hash)+"\n")); err != nil {
			t.Fatal(err)
		}

		header := []string{
			"Content-Type", m.MediaType, "Authorization",
			"Basic " + base64.StdEncoding.EncodeToString([]byte("alice:a")),
		}
		push := func() {
			app.Want(http.StatusCreated, http.MethodPut, "/manifests/latest", bytes.NewReader(m.Raw), header...)
		}
		push()

		var costs []time.Duration
		for range 21 {
			costs = append(costs, cpuTime(t, push))
		}
		slices.Sort(costs)
		if median := costs[len(costs)/2]; median > hashing/2 {
			t.Errorf("median CPU time of a push with cached credentials = %v; "+
				"want at most half the password hashing time (%v)", median, hashing)
		}
	})
}

// cpuTime returns the CPU time that this process uses while do runs. The virtual clock cannot measure CPU time.
func cpuTime(t *testing.T, do func()) time.Duration {
	t.Helper()
	used := func() time.Duration {
		var usage syscall.Rusage
		if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
			t.Fatal(err)
		}
		return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	}

	before := used()
	do()
	return used() - before
}
