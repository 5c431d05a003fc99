package adminserver_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// accountFarm is a testFarm that counts the changes to its accounts.
type accountFarm struct {
	*testFarm
	changes int
}

func (*accountFarm) Users(context.Context) ([]string, error) { return nil, nil }

func (*accountFarm) Accounts(context.Context) ([]adminapi.Account, error) { return nil, nil }

func (f *accountFarm) SetUsers(context.Context, []byte, adminapi.UserOptions) error {
	f.changes++
	return nil
}

func (f *accountFarm) SetUserExpiry(context.Context, string, time.Duration) error {
	f.changes++
	return nil
}

// A server of an earlier release cannot enforce an expiry. An earlier agent is no obstacle (P8).
func TestExpiryNeedsUpgradedServers(t *testing.T) {
	self := testMember{id: "a", isServer: true, node: adminapi.NodeStatus{Trust: adminapi.NodeTrust{CanRotate: true}}}
	for _, isServer := range []bool{true, false} {
		f := &accountFarm{testFarm: newFarm(self, testMember{id: "b", isServer: isServer})}
		c := socketClient(t, f)

		_, expires := c.SetUsersWith(t.Context(), []byte("a:b"), adminapi.UserOptions{Expires: time.Hour})
		_, keepOld := c.SetUsersWith(t.Context(), []byte("a:b"), adminapi.UserOptions{KeepOld: time.Hour})
		_, change := c.SetUserExpiry(t.Context(), "a", time.Hour)
		for _, err := range []error{expires, keepOld, change} {
			if isRefused := strings.HasSuffix(fmt.Sprint(err), "passwords expire: b"); isRefused != isServer {
				t.Errorf("request beside an earlier node (server: %v) = %v; want an error if a server", isServer, err)
			}
		}

		f.changes = 0
		if _, err := c.SetUserExpiry(t.Context(), "a", 0); err != nil || f.changes != 1 {
			t.Errorf("removing an expiry = %v after %d changes; want nil after 1", err, f.changes)
		}
	}
}
