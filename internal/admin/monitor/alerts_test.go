package monitor_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/health"
)

const alerts, alertTests = "../../../packaging/prometheus/alerts.yaml", "../../../packaging/prometheus/alerts_test.yaml"

// checkMentioned expands template for each match of pattern in text, and checks that file contains the result.
func checkMentioned(t *testing.T, text, pattern, file, template string) {
	t.Helper()
	re := regexp.MustCompile(pattern)
	content := read(t, file)
	if !re.MatchString(text) {
		t.Errorf("pattern %s has no matches; want at least one", pattern)
	}

	for _, match := range re.FindAllString(text, -1) {
		if want := re.ReplaceAllString(match, template); !strings.Contains(content, want) {
			t.Errorf("%s does not contain %q", file, want)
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

// Alerts and the Grafana dashboard may use only metrics listed in docs/metrics.md. A test in node/farmtest compares
// that file with the metrics of a running node.
func TestAlertsAndGrafanaUseKnownMetrics(t *testing.T) {
	checkMentioned(t, read(t, alerts)+read(t, "../../../packaging/grafana/pullonce.json"), `p2pd_\w+`,
		"../../../docs/metrics.md", "| `$0` |")
}

func TestRunbookCoversAlertsAndWarnings(t *testing.T) {
	checkMentioned(t, read(t, alerts), `runbook.md#(\w+)`, "../../../docs/runbook.md", "\n## $1\n")
	checkMentioned(t, strings.Join(health.WarningKinds(), " "), `\w+`, "../../../docs/runbook.md", "\n## $0\n")
}

func TestAlertsHaveRuleTests(t *testing.T) {
	checkMentioned(t, read(t, alerts), `alert: (\w+)`, alertTests, `alertname="$1"`)
}
