package node

import "testing"

func TestPlainLoginsIgnoreDockersRetry(t *testing.T) {
	for userAgent, wantNotice := range map[string]bool{
		"docker/26.1.5 go/go1.24.4":    false,
		"Docker-Client/29.5.2 (linux)": false,
		"buildkit/v0.35":               true,
		"curl/8.14.1":                  true,
	} {
		var logins plainLogins
		logins.record(userAgent)

		if got := logins.notice("farm.internal"); (got != "") != wantNotice {
			t.Errorf("notice after a login by %s = %q; want a notice: %t", userAgent, got, wantNotice)
		}
	}
}
