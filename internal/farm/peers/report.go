package peers

import (
	"bytes"
	"encoding/json"
	"errors"
)

// maxReportValues limits the number of JSON values in a report. A two-byte value can occupy hundreds of bytes once
// decoded.
const maxReportValues = 1 << 18

var errLargeReport = errors.New("the report from another node is too large")

// DecodeReport decodes a member's JSON report into v. It rejects reports that are too large or cannot be re-encoded,
// because they would break the aggregated response for all members.
func DecodeReport(raw []byte, v any) error {
	if bytes.Count(raw, []byte{','}) > maxReportValues {
		return errLargeReport
	}
	if err := json.Unmarshal(raw, v); err != nil {
		return err
	}
	encoded, err := json.Marshal(v)
	if len(encoded) > MaxMessage {
		return errLargeReport
	}
	return err
}
