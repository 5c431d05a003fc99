package catalog

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

func TestLeaderDeletesExpiredEvents(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(3)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 3)

		old, recent := audit.New(t.Context(), audit.Backup), audit.New(t.Context(), audit.Backup)
		old.Time = old.Time.Add(pruneInterval - audit.MaxAge)
		all[0].catalog.Record(t.Context(), old)
		all[1].catalog.Record(t.Context(), recent)
		if events, _, err := all[2].catalog.Events(t.Context(), audit.Filter{}); len(events) != 2 {
			t.Fatalf("Events() = %v, %v; want two events", events, err)
		}

		query := &catalogpb.QueryRequest{Query: &catalogpb.Query{Kind: catalogpb.Query_KIND_EVENTS, Name: "{}"}}
		if reply, err := (&server{catalog: all[0].catalog}).Query(t.Context(), query); err == nil {
			t.Errorf("Query(), which agents may call, = %v; want an error for events", reply)
		}

		time.Sleep(3 * pruneInterval)
		for _, f := range all {
			v := f.catalog.Local()
			if events := v.Events(audit.Filter{}); len(events) != 1 || events[0].ID != recent.ID || v.Written() {
				t.Errorf("%s has the events %v, and Written() = %t; want the recent event and false",
					f.id, events, v.Written())
			}
		}
	})
}

func TestReportsWithoutQuorumDoNotDisplacePendingEvents(t *testing.T) {
	p, err := openPending(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}

	report := audit.New(t.Context(), audit.Warm)
	p.add(PutEvent(report))
	sending := p.list()[0]
	for _, result := range []string{audit.Running, audit.Succeeded} {
		report.Result = result
		p.add(PutEvent(report))
	}
	p.remove(sending)
	if got := p.list(); len(got) != 1 || !bytes.Equal(got[0].Value, report.Encode()) {
		t.Errorf("%d versions of an event are pending; want only the latest", len(got))
	}

	for p.add(PutEvent(audit.New(t.Context(), audit.Warm).Because(strings.Repeat("x", 1000)))) != nil {
	}
	if p.add(PutEvent(audit.New(t.Context(), audit.RevokeToken).Because(strings.Repeat("x", 1000)))) == nil {
		t.Error("a flood of deployments has left no room for a revocation")
	}
}
