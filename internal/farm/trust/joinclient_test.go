package trust

import (
	"context"
	"errors"
	"testing"
)

func TestAskingNobodyBecauseTheContextHasEndedIsNoSuccess(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := tryEach(ctx, []string{"a"}, func(context.Context, string) error { return nil }); !errors.Is(err, context.Canceled) {
		t.Errorf("tryEach = %v; want %v", err, context.Canceled)
	}
}
