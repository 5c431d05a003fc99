package dashboard_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestRecordsRevealNoHiddenNames(t *testing.T) {
	failed := func(id, reason string, counted int, images ...oci.Image) audit.Event {
		return audit.Event{
			ID:         id,
			Actor:      audit.Actor{User: "carol"},
			Images:     images,
			Result:     audit.Failed,
			Reason:     reason,
			Deployment: audit.Deployment{Counted: counted},
		}
	}
	open := imageAt("team/open")
	f := &farm{deployments: []audit.Event{
		failed("mixed", "", 1, open, imageAt("team/secret")),
		failed("blocked", "", 1, imageAt("team/blocked")),
		failed("unresolved", "", 0, imageAt("team/typo").ByTag()),
		failed("public", "a missing layer", 1, open),
		failed("rejected", "a flaw", 0, open),
	}}
	secrets := []string{"carol", "team/secret", "team/blocked", "team/typo", "a flaw"}
	public := []string{"team/open", "a missing layer"}

	for name, c := range map[string]struct {
		from, token, id string
		want, hidden    []string
	}{
		"operator":     {local, token, "latest", append(secrets, `"selected":{"id":"mixed"`, `"events":[{`), nil},
		"locked":       {local, "", "latest", append(public, `"hidden_newer":3,"selected":{"id":"public"`), secrets},
		"locked by ID": {local, "", "mixed", public, append(secrets, "selected")},
		"remote":       {"192.0.2.1:1", "", "public", []string{`"hidden":5`}, append(secrets, public...)},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := subscription(c.from, c.token)
			r.URL.RawQuery = "audit=true&deployment=" + c.id
			body := events(serve(f, time.Second/2), r).Body.String()

			for _, text := range c.want {
				if !strings.Contains(body, text) {
					t.Errorf("%s: the events lack %q: %s", name, text, body)
				}
			}
			for _, text := range c.hidden {
				if strings.Contains(body, text) {
					t.Errorf("%s: the events reveal %q: %s", name, text, body)
				}
			}
		})
	}
}

// Existing accounts and the subjects of external tokens can contain characters that reverse the text after them.
func TestRecordsShowNoFormatCharacters(t *testing.T) {
	const name = "al\u202eice"
	f := &farm{deployments: []audit.Event{{ID: "1", Actor: audit.Actor{User: name}, Target: name, Reason: name}}}

	synctest.Test(t, func(t *testing.T) {
		r := subscription(local, token)
		r.URL.RawQuery = "audit=true"
		body := events(serve(f, time.Second/2), r).Body.String()

		for _, field := range []string{"by", "target", "reason"} {
			if want := `"` + field + `":"al?ice"`; !strings.Contains(body, want) {
				t.Errorf("the events lack %s: %q", want, body)
			}
		}
	})
}
