package config_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/config"
)

// The last definition in the chart's schema is generated, so that Helm refuses a key which p2pd would refuse.
func TestTheChartsSchemaIsUpToDate(t *testing.T) {
	const path, start = "../../packaging/helm/pullonce/values.schema.json", `    "generatedConfig": `
	present, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	byHand, _, ok := strings.Cut(string(present), start)
	if !ok {
		t.Fatalf("%s lacks %s", path, start)
	}
	compare(t, path, byHand+start+sectionSchema("", "    ")+"\n  }\n}\n")
}

// sectionSchema returns the schema of the keys whose paths begin with prefix. Each key has one line, so changes merge
// well.
func sectionSchema(prefix, indent string) string {
	var lines []string
	seen := map[string]bool{}
	for _, k := range config.Keys() {
		rest, ok := strings.CutPrefix(k.Path, prefix)
		name, _, isSection := strings.Cut(rest, ".")
		if !ok || seen[name] {
			continue
		}
		seen[name] = true
		if name == "<name>" {
			return `{"type": ["object", "null"], "additionalProperties": ` +
				sectionSchema(prefix+name+".", indent) + "}"
		}
		schema := valueSchema(k)
		if isSection {
			schema = sectionSchema(prefix+name+".", indent+"  ")
		}
		lines = append(lines, fmt.Sprintf("%s  %q: %s", indent, name, schema))
	}
	const object = `{"type": ["object", "null"], "additionalProperties": false, "properties": {`
	return object + "\n" + strings.Join(lines, ",\n") + "\n" + indent + "}}"
}

func valueSchema(k config.Key) string {
	if names := k.RuleKeys(); names != nil {
		const rules = `{"type": "array", "items": {"type": "object", "propertyNames": {"enum": ["%s"]}}}`
		return fmt.Sprintf(rules, strings.Join(names, `", "`))
	}
	if k.IsList() {
		return `{"$ref": "#/definitions/values"}`
	}
	return `{"$ref": "#/definitions/value"}`
}
