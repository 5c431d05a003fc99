package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
)

// A name is tested only if /etc/hosts points it at the node, so that DNS never chooses the address.
func TestOwnNamesDependOnHost(t *testing.T) {
	for _, c := range []struct {
		hosts     string
		p2pengine bool
		want      string
	}{
		{"127.0.0.1 localhost\n# 127.0.0.1 farm.internal\n", false, "localhost:5000"},
		{"10.0.0.5 farm.internal\n", true, "127.0.0.1:05000"},
		{"127.0.0.1\tlocalhost Farm.Internal # comment\r\n", false, "localhost:5000 farm.internal:5000"},
	} {
		e := packagedDocker(t, nil)
		must(t, os.WriteFile(e.etcPath("/etc/hosts"), []byte(c.hosts), 0o644))
		m := hostedMirror
		m.HasP2pengine = c.p2pengine

		if got := strings.Join(e.dockerOwnNames(dockerInfo{}, m), " "); got != c.want {
			t.Errorf("names with /etc/hosts %q = %q; want %q", c.hosts, got, c.want)
		}
	}
}

func TestOwnNamesReportEnginesError(t *testing.T) { synctest.Test(t, testOwnNamesError) }

func testOwnNamesError(t *testing.T) {
	const message = "server gave HTTP response to HTTPS client"
	e := packagedDocker(t, nil)
	e.inspect = func(context.Context, Engine, Mirror) (prober, error) {
		return prober{
			ownNames: []string{"localhost:5000", "farm.internal:5000"},
			probe: func(_ context.Context, _ Mirror, name string) error {
				if name == "localhost:5000" {
					return nil
				}
				return errors.Join(fmt.Errorf("%w for %s", ErrInactive, name),
					errors.New(`exit status 1: Head "https://`+name+`/v2/pullonce-probe/a/manifests/latest": `+message))
			},
		}, nil
	}

	working, err := e.CheckOwnNames(t.Context(), hostedMirror)
	broken, ok := errors.AsType[*ManualSetupError](err)
	want := "docker cannot pull from farm.internal:5000 (" + message + ")"
	if !ok || broken.Cause != want || !slices.Equal(working, []string{"localhost:5000"}) {
		t.Errorf("CheckOwnNames() = %q, %v; want localhost:5000 and the error %q", working, err, want)
	}
}
