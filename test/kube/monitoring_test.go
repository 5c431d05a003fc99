package kube_test

import (
	"bytes"
	"os"
	"path"
	"testing"
)

// The chart contains copies of the alert rules and the dashboard, because it cannot read files outside its directory
// and Helm warns about symbolic links. The copies must match the originals.
func TestChartMonitoringFilesAreUpToDate(t *testing.T) {
	for _, file := range []string{"packaging/prometheus/alerts.yaml", "packaging/grafana/pullonce.json"} {
		original, err := os.ReadFile("../../" + file)
		if err != nil {
			t.Fatal(err)
		}

		copied, _ := os.ReadFile("../../packaging/helm/pullonce/files/" + path.Base(file))
		if !bytes.Equal(copied, original) {
			t.Errorf("the chart's copy of %s is out of date; copy the original to packaging/helm/pullonce/files", file)
		}
	}
}
