package peers

import (
	"strings"
	"testing"
	"time"
)

func TestDecodeReportValidatesInput(t *testing.T) {
	for name, c := range map[string]struct {
		raw string
		ok  bool
	}{
		"valid":             {`[{"At":"2026-01-01T00:00:00Z"}]`, true},
		"invalid time zone": {`[{"At":"2026-01-01T00:00:00+24:00"}]`, false},
		"too many values":   {"[" + strings.Repeat("{},", maxReportValues) + "{}]", false},
	} {
		var list []struct{ At time.Time }
		if err := DecodeReport([]byte(c.raw), &list); (err == nil) != c.ok {
			t.Errorf("%s: DecodeReport() = %v; want success: %t", name, err, c.ok)
		}
	}
}
