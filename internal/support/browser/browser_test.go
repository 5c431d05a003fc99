package browser_test

import (
	"net/http/httptest"
	"testing"

	"github.com/pullonce/pullonce/internal/support/browser"
)

func TestIsCrossOrigin(t *testing.T) {
	for _, c := range []struct {
		site, origin string
		want         bool
	}{
		{"", "", false},
		{"none", "", false},
		{"same-origin", "http://127.0.0.1:5000", false},
		{"", "http://127.0.0.1:5000", false},
		{"cross-site", "", true},
		{"same-site", "", true},
		{"", "http://127.0.0.1:8080", true},
		{"", "https://example.com", true},
		{"", "null", true},
		{"same-origin", "https://example.com", true},
	} {
		r := httptest.NewRequest("GET", "http://127.0.0.1:5000/v2/", nil)
		for name, value := range map[string]string{"Sec-Fetch-Site": c.site, "Origin": c.origin} {
			if value != "" {
				r.Header.Set(name, value)
			}
		}

		if got := browser.IsCrossOrigin(r); got != c.want {
			t.Errorf("IsCrossOrigin with Sec-Fetch-Site %q and Origin %q = %v; want %v", c.site, c.origin, got, c.want)
		}
	}
}

func TestHidesOriginDetectsBrowserWithoutOriginHeaders(t *testing.T) {
	const firefox = "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"
	for _, c := range []struct {
		agent, header string
		want          bool
	}{
		{firefox, "", true},
		{firefox, "Sec-Fetch-Site", false},
		{firefox, "Origin", false},
		{"docker/28.5.1 go/go1.24", "", false},
		{"", "", false},
	} {
		r := httptest.NewRequest("GET", "http://farm.internal:5000/v2/", nil)
		r.Header.Set("User-Agent", c.agent)
		if c.header != "" {
			r.Header.Set(c.header, "none")
		}

		if got := browser.HidesOrigin(r); got != c.want {
			t.Errorf("HidesOrigin with User-Agent %q and header %q = %v; want %v", c.agent, c.header, got, c.want)
		}
	}
}
