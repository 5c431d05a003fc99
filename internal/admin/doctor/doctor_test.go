package doctor_test

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/doctor"
)

func TestPodResultsUseKubectlAndOmitEngine(t *testing.T) {
	results := []doctor.Result{{Check: "engine"}, {Check: "disk", Hint: "see journalctl -u p2pd"}}
	if got := doctor.For(adminapi.NodeStatus{InPod: true}, results); len(got) != 1 ||
		!strings.Contains(got[0].Hint, "kubectl") {
		t.Errorf("For(pod) = %v; want only the disk result, with a kubectl hint", got)
	}

	if got := doctor.For(adminapi.NodeStatus{}, results); len(got) != 2 || got[1] != results[1] {
		t.Errorf("For(host) = %v; want %v", got, results)
	}
}
