package testfarm_test

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/rollout/engineapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestStatusNamesAHostThatCannotMount(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		attachEngine(t, f, f.Nodes[0]).change(func(r *engineapi.Report) { r.FastStart, r.MountError = true, "no such device" })
		f.Eventually("the node has the report", func() bool { return f.Nodes[0].MustStatus().Engine.FastStart })
		if got := warnings(t, f, adminapi.WarnEngine); !strings.Contains(got, "fast start has no effect: no such device") {
			t.Errorf("warnings = %s; want one with the error of the mount", got)
		}
	})
}
