package kube_test

import (
	"bytes"
	"os"
	"testing"
)

// A chart can read only its own files.
func TestTheChartHasACopyOfTheAlerts(t *testing.T) {
	original, err := os.ReadFile("../../packaging/prometheus/alerts.yaml")
	if err != nil {
		t.Fatal(err)
	}
	copied, _ := os.ReadFile("../../packaging/helm/pullonce/files/alerts.yaml")
	if !bytes.Equal(copied, original) {
		t.Error("copy packaging/prometheus/alerts.yaml to packaging/helm/pullonce/files")
	}
}
