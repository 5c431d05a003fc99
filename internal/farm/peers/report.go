package peers

import (
	"bytes"
	"encoding/json"
	"errors"
)

// maxReportValues limits the number of JSON values in a member's report, because even a tiny value can take hundreds of
// bytes of memory once decoded.
const maxReportValues = 1 << 18

var errLargeReport = errors.New("the report from another node is too large")

// DecodeReport decodes a member's JSON report into v. It rejects a report that is too large or cannot be re-encoded.
// Reports are combined into a farm-wide response, so one bad report could otherwise break the whole response.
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
