package gossip

import (
	"io"
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"
)

// During a burst, a node clears memberlist's broadcast queue if it is longer than maxBacklog. The queue is not
// exported, so this test also fails if a memberlist update renames it or changes its type.
func TestBurstDropsLongBroadcastQueue(t *testing.T) {
	for _, tc := range []struct{ queued, want int }{
		{maxBacklog, maxBacklog},
		{maxBacklog + 1, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			g, err := New(testConfig(), discard())
			if err != nil {
				t.Fatal(err)
			}
			list, queue := startIdleMemberlist(t)
			for queue.NumQueued() < tc.queued {
				queue.QueueBroadcast(uniqueBroadcast{})
			}

			for range burstSize + 1 {
				g.roundChanges.add()
			}
			go g.catchUp(t.Context(), list)
			time.Sleep(time.Minute)

			if got := queue.NumQueued(); got != tc.want {
				t.Errorf("%d of %d broadcasts are queued after a burst; want %d", got, tc.queued, tc.want)
			}
		})
	}
}

// startIdleMemberlist starts a memberlist that never sends its broadcasts, and returns it with its broadcast queue.
func startIdleMemberlist(t *testing.T) (*memberlist.Memberlist, *memberlist.TransmitLimitedQueue) {
	t.Helper()
	conf := memberlist.DefaultLANConfig()
	conf.Name = "self"
	conf.Transport = new(memberlist.MockNetwork).NewTransport(conf.Name)
	conf.LogOutput = io.Discard
	conf.ProbeInterval = 0
	conf.GossipInterval = 0
	conf.PushPullInterval = 0
	list, err := memberlist.Create(conf)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = list.Shutdown() })

	field := reflect.ValueOf(list).Elem().FieldByName("broadcasts")
	if !field.IsValid() || field.Type() != reflect.TypeFor[*memberlist.TransmitLimitedQueue]() {
		t.Fatal("Memberlist has no field broadcasts of type *TransmitLimitedQueue; update dropBacklog and this test")
	}
	return list, (*memberlist.TransmitLimitedQueue)(field.UnsafePointer())
}

// A uniqueBroadcast is a memberlist.Broadcast that never replaces another broadcast.
type uniqueBroadcast struct{}

func (uniqueBroadcast) Invalidates(memberlist.Broadcast) bool { return false }
func (uniqueBroadcast) Message() []byte                       { return []byte("announcement") }
func (uniqueBroadcast) Finished()                             {}
