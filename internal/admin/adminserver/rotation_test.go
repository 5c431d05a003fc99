package adminserver_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

// rotatingFarm is a trustFarm in which all hosts pass the check before a rotation finishes.
type rotatingFarm struct{ *trustFarm }

func (rotatingFarm) CABundle(token.Secret) (string, error) { return "bundle", nil }

func (rotatingFarm) Unswitched(context.Context, []member.Member) []member.Member { return nil }

func (f rotatingFarm) FinishRotation(ctx context.Context, _ []member.Member) (int, error) {
	return 0, f.recordChange(ctx, "finish")
}

// A server of an earlier release would reject its successor token, and restart without one (P8).
func TestRotateTokensChecksEveryHost(t *testing.T) {
	current := adminapi.NodeStatus{Trust: adminapi.NodeTrust{CA: "ab", CanRotate: true}}
	for name, c := range map[string]struct {
		other   testMember
		churn   bool
		wantErr string
	}{
		"current release":      {other: testMember{node: current}},
		"earlier release":      {wantErr: "their release cannot rotate tokens: b"},
		"unreachable":          {other: testMember{err: errors.New("refused")}, wantErr: "p2pctl node rm: b"},
		"gone":                 {other: testMember{state: member.Gone}, wantErr: "p2pctl node rm: b"},
		"gone, churn is usual": {other: testMember{state: member.Gone}, churn: true},
	} {
		t.Run(name, func(t *testing.T) {
			c.other.id = "b"
			f := &trustFarm{testFarm: newFarm(testMember{id: "a", node: current}, c.other), secret: token.NewSecret()}
			f.missing.ChurnExpected = c.churn

			got, err := socketClient(t, rotatingFarm{f}).RotateTokens(t.Context())
			if (err == nil) != (c.wantErr == "") || !strings.HasSuffix(fmt.Sprint(err), c.wantErr) {
				t.Fatalf("RotateTokens() = %v; want error %q", err, c.wantErr)
			}
			if err == nil && got.PreviousCA != f.secret.ServerToken().Farm() {
				t.Errorf("PreviousCA = %s; want the farm's CA", got.PreviousCA)
			}
			if text := fmt.Sprintf("%v %+v %#v", got, got, got); strings.Contains(text, "pullonce-") {
				t.Errorf("formatted tokens = %s; want them hidden", text)
			}
		})
	}
}

// Without the catalog's host list, the server cannot tell whether the rotation would lock a host out.
func TestFinishRotationNeedsHostList(t *testing.T) {
	f := newTrustFarm()
	f.members[0].node.Trust.Rotation = &adminapi.NodeRotation{HasCertificate: true}
	f.missing.Err = errors.New("no catalog")
	c := socketClient(t, rotatingFarm{f})

	if _, err := c.FinishRotation(t.Context(), false); !strings.Contains(fmt.Sprint(err), "--force") || f.calls != nil {
		t.Errorf("FinishRotation() = %v with backend calls %v; want an error and no calls", err, f.calls)
	}
	if _, err := c.FinishRotation(t.Context(), true); err != nil || len(f.calls) != 1 {
		t.Errorf("FinishRotation(force) = %v with backend calls %v; want nil and 1 call", err, f.calls)
	}
}

// recordedEvents receives the events of a Handler.
type recordedEvents chan audit.Event

func (r recordedEvents) Record(_ context.Context, e audit.Event) { r <- e }

func (recordedEvents) Events(context.Context, adminapi.EventQuery) (adminapi.EventList, error) {
	return adminapi.EventList{}, adminapi.ErrNotServer
}

func TestFinishRotationIsRecordedIfItTookEffect(t *testing.T) {
	for failure, want := range map[error]int{token.ErrFinishNotSaved: 1, token.ErrNoRotation: 0} {
		f := newTrustFarm()
		f.err = failure
		events := make(recordedEvents, 1)
		cfg := adminserver.Default()
		cfg.UnixSocket = true
		cfg.Events = events
		c := serveOnSocket(t, adminserver.New(cfg, rotatingFarm{f}, nil, discardLogger()))

		_, err := c.FinishRotation(t.Context(), true)
		if got := len(events); !strings.Contains(fmt.Sprint(err), failure.Error()) || got != want {
			t.Errorf("FinishRotation() = %v with %d events; want %q with %d", err, got, failure, want)
		}
	}
}
