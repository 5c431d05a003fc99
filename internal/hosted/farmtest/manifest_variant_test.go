package farmtest

import (
	"encoding/json"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// manifestVariant returns a manifest that has the same blobs as raw but a different digest.
func manifestVariant(t *testing.T, raw []byte) testfarm.Document {
	t.Helper()
	var content map[string]any
	if err := json.Unmarshal(raw, &content); err != nil {
		t.Fatal(err)
	}

	content["annotations"] = map[string]string{"again": "yes"}
	return testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, content)
}
