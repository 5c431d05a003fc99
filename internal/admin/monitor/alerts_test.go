package monitor_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/health"
)

const alerts, alertTests = "../../../packaging/prometheus/alerts.yaml", "../../../packaging/prometheus/alerts_test.yaml"

// checkMentioned checks that a file contains each match of pattern in text, after the expansion of template.
func checkMentioned(t *testing.T, text, pattern, file, template string) {
	t.Helper()
	re, content := regexp.MustCompile(pattern), read(t, file)
	if !re.MatchString(text) {
		t.Errorf("nothing matches %s", pattern)
	}
	for _, match := range re.FindAllString(text, -1) {
		if want := re.ReplaceAllString(match, template); !strings.Contains(content, want) {
			t.Errorf("%s lacks %q", file, want)
		}
	}
}

func read(t *testing.T, file string) string {
	t.Helper()
	raw, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(raw)
}

// Package node/farmtest checks that docs/metrics.md has the metrics of a running node.
func TestAlertsAndGrafanaUseOnlyMetricsThatExist(t *testing.T) {
	checkMentioned(t, read(t, alerts)+read(t, "../../../packaging/grafana/pullonce.json"), `p2pd_\w+`,
		"../../../docs/metrics.md", "| `$0` |")
}

func TestTheRunbookHasEachAlertAndWarning(t *testing.T) {
	checkMentioned(t, read(t, alerts), `runbook.md#(\w+)`, "../../../docs/runbook.md", "\n## $1\n")
	checkMentioned(t, strings.Join(health.WarningKinds(), " "), `\w+`, "../../../docs/runbook.md", "\n## $0\n")
}

func TestEachAlertHasATest(t *testing.T) {
	checkMentioned(t, read(t, alerts), `alert: (\w+)`, alertTests, `alertname="$1"`)
}
