package adminserver_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
)

// A command must not ignore a field such as hosts, because it would then affect more than the client intended.
func TestImageCommandsRejectUnusedFields(t *testing.T) {
	const warm = "images hosts platforms min_hosts_percent ttl_seconds extend hold follow_pins engine parallel"
	accepted := map[string]string{
		"warm":     warm,
		"progress": warm + " if_pinned",
		"report":   "images outcome",
		"keep":     "images hosts platforms engine parallel",
		"pin":      "images ttl_seconds if_pinned",
		"block":    "images reason keep_pins",
		"list":     "kind",
	}
	for command := range strings.FieldsSeq("release-holds unkeep unpin inspect history previous retag remove unblock") {
		accepted[command] = "images"
	}

	fields := []struct{ name, value, empty string }{
		{"images", `["app:1"]`, `[]`},
		{"outcome", `{"result": "running"}`, `{}`},
		{"hosts", `"node-0"`, `""`},
		{"platforms", `["linux/arm64"]`, `[]`},
		{"min_hosts_percent", `50`, `0`},
		{"ttl_seconds", `60`, `0`},
		{"extend", `true`, `false`},
		{"hold", `true`, `false`},
		{"follow_pins", `true`, `false`},
		{"engine", `true`, `false`},
		{"parallel", `"1"`, `""`},
		{"if_pinned", `["docker.io/library/app:1"]`, `null`},
		{"kind", `"cached"`, `""`},
		{"keep_pins", `true`, `false`},
		{"reason", `"malware"`, `""`},
	}

	h := socketHandler(rejectingBackend{}) // responds with 409 to every request that reaches it
	for command, names := range accepted {
		for _, field := range fields {
			isAccepted := slices.Contains(strings.Fields(names), field.name)
			for value, isValid := range map[string]bool{field.value: isAccepted, field.empty: true} {
				body := fmt.Sprintf("{%q: %s}", field.name, value)
				w := get(h, "/v1/images/"+command, postBody(body))

				wantStatus, wantText := http.StatusBadRequest, field.name
				if isValid {
					wantStatus, wantText = http.StatusConflict, "refused"
				}
				if w.Code != wantStatus || !strings.Contains(w.Body.String(), wantText) {
					t.Errorf("%s with %s = %d %s; want %d and %q", command, body, w.Code, w.Body, wantStatus, wantText)
				}
			}
		}
	}
}
