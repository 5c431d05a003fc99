package auth_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/auth"
)

func TestParseCredential(t *testing.T) {
	for text, want := range map[string]auth.Credential{
		"Basic dXNlcjpwYXNz":     "Basic dXNlcjpwYXNz",
		"basic   dXNlcjpwYXNz":   "Basic dXNlcjpwYXNz",
		"BASIC Og==":             "Basic Og==", // empty user name and password
		"Bearer a.b-c_d~e+f/g==": "Bearer a.b-c_d~e+f/g==",
		"bEARER x":               "Bearer x",
	} {
		if got, err := auth.ParseCredential(text); string(got) != string(want) || err != nil {
			t.Errorf("ParseCredential(%q) = %q, %v; want %q", text, string(got), err, string(want))
		}
	}

	for text, want := range map[string]error{
		"":                       auth.ErrMalformed,
		" ":                      auth.ErrMalformed,
		"Basic":                  auth.ErrMalformed,
		"Bearer":                 auth.ErrMalformed,
		"Bearer ":                auth.ErrMalformed,
		"Bearer a b":             auth.ErrMalformed,
		"Bearer a,b":             auth.ErrMalformed,
		"Bearer =":               auth.ErrMalformed,
		"Bearer é":               auth.ErrMalformed,
		"Basic dXNlcg==":         auth.ErrMalformed,
		"Basic dXNlcjpwYXNz=":    auth.ErrMalformed,
		"Basic dXNlcjpwYXN":      auth.ErrMalformed,
		"Basic dXNlcjoAeA==":     auth.ErrMalformed,
		"Basic dXNl\r\ncjpwYXNz": auth.ErrMalformed,
		"Basic Og=h":             auth.ErrMalformed,
		"Basic OgF=":             auth.ErrMalformed,
		"Bearer " + strings.Repeat("a", auth.MaxCredential): auth.ErrMalformed,
		"Digest x=y":        auth.ErrScheme,
		"Negotiate":         auth.ErrScheme,
		"BasicdXNlcjpwYXNz": auth.ErrScheme,
	} {
		if got, err := auth.ParseCredential(text); !errors.Is(err, want) || got != "" {
			t.Errorf("ParseCredential(%.40q) = %v, %v; want %v", text, got, err, want)
		}
	}
}

// A credential must not appear in the output when a Caller is logged, formatted or encoded as JSON.
func TestCredentialIsRedacted(t *testing.T) {
	const secret = "dXNlcjpwYXNz"
	c := auth.Caller{Authorization: "Basic " + secret}

	var out bytes.Buffer
	for _, log := range []*slog.Logger{
		slog.New(slog.NewTextHandler(&out, nil)), slog.New(slog.NewJSONHandler(&out, nil)),
	} {
		log.Info("x", slog.Any("caller", c), slog.Any("authorization", c.Authorization))
	}

	raw, err := json.Marshal(c)
	if err != nil {
		t.Fatal(err)
	}
	fmt.Fprintf(&out, "%s %v %+v %#v %s %q", raw, c, c, c, c.Authorization, c.Authorization)
	fmt.Fprint(&out, auth.WithCaller(context.Background(), c))

	if strings.Contains(out.String(), secret) {
		t.Errorf("output contains the credential: %s", &out)
	}
}

func TestCallerDefaultsToAnonymousRemoteClient(t *testing.T) {
	if c := auth.CallerOf(t.Context()); c != (auth.Caller{}) {
		t.Errorf("CallerOf(empty context) = %+v; want an anonymous remote caller", c)
	}

	want := auth.Caller{Authorization: "Bearer a", UsesFarmName: true}
	if c := auth.CallerOf(auth.WithCaller(t.Context(), want)); c != want {
		t.Errorf("CallerOf = %+v; want %+v", c, want)
	}
}

func TestCacheKeyDependsOnCredentialAndSecret(t *testing.T) {
	secret, other := auth.NewSecret(), auth.NewSecret()
	long := auth.Credential("Bearer " + strings.Repeat("a", 1000))
	if secret.KeyOf(long) != secret.KeyOf("Bearer "+auth.Credential(strings.Repeat("a", 1000))) {
		t.Error("KeyOf() returned different keys for equal credentials")
	}

	seen := map[auth.Key]auth.Credential{}
	for _, c := range []auth.Credential{
		"", "Bearer a", "Bearer b", long, long + "a", long[:256], long[:512], long[:511],
	} {
		k := secret.KeyOf(c)
		if before, ok := seen[k]; ok {
			t.Errorf("KeyOf() returned the same key for different credentials of %d and %d bytes", len(before), len(c))
		}
		seen[k] = c
		if other.KeyOf(c) == k {
			t.Error("KeyOf() returned the same key for different secrets")
		}
	}
}

func FuzzCredential(f *testing.F) {
	for _, text := range []string{"Basic dXNlcjpwYXNz", "bearer  abc==", "Basic Og==", "Digest a", "", "Bearer é"} {
		f.Add(text)
	}

	f.Fuzz(func(t *testing.T, text string) {
		c, err := auth.ParseCredential(text)
		if err != nil {
			if c != "" || !errors.Is(err, auth.ErrMalformed) && !errors.Is(err, auth.ErrScheme) {
				t.Errorf("ParseCredential(%q) = %q, %v; want an empty result and ErrMalformed or ErrScheme",
					text, string(c), err)
			}
			return
		}

		again, err := auth.ParseCredential(string(c))
		if err != nil || string(again) != string(c) || len(c) > len(text) {
			t.Errorf("ParseCredential(%q) = %q, which reparses as %q, %v; want it stable and no longer than the input",
				text, string(c), string(again), err)
		}
	})
}
