package doctor_test

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/doctor"
)

func TestDoctorInPodSuggestsKubectlAndOmitsEngineCheck(t *testing.T) {
	results := []doctor.Result{{Check: "engine"}, {Check: "disk", Hint: "see journalctl -u p2pd"}}
	if got := doctor.For(adminapi.NodeStatus{InPod: true}, results); len(got) != 1 ||
		!strings.Contains(got[0].Hint, "kubectl") {
		t.Errorf("doctor results in a pod = %v; want only the disk result, with a kubectl hint", got)
	}

	if got := doctor.For(adminapi.NodeStatus{}, results); len(got) != 2 || got[1] != results[1] {
		t.Errorf("doctor results outside a pod = %v; want %v", got, results)
	}
}
