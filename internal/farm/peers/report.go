package peers

import (
	"bytes"
	"encoding/json"
	"errors"
)

// maxReportValues limits the values in a report. A value of two bytes can take hundreds in memory.
const maxReportValues = 1 << 18

var errLargeReport = errors.New("the report from another node is too large")

// DecodeReport decodes the JSON of another member into v. It refuses a report that is too large or cannot be encoded
// again, because that would break the response that covers all members.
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
