package noharm

import (
	"bytes"
	"net/http"
	"os"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/test/testfarm"
)

// An exception is a class of scenarios in which a pull through the farm is known to do worse than a direct pull.
type exception struct {
	name    string // as in docs/failures.md, under "When a direct pull does better"
	matches func(violation) bool
}

// exceptions lists all known exceptions; ADR 50 records why they remain. Keep each one as narrow as possible, because
// it also hides new bugs in the scenarios that it matches.
var exceptions = []exception{
	{"Slow connection or token", func(v violation) bool {
		const timeout = 15 // seconds
		return v.delay(tokens) >= timeout || v.hasFault(func(f fault) bool {
			isWaitedOut := f.Kind == dropped || (f.Kind == silent && f.Service == tokens)
			return (f.Kind == slowConnect && f.N >= timeout) || (isWaitedOut && f.Seconds >= timeout)
		})
	}},
	{"Response slower than the timeout", func(v violation) bool {
		const timeout = 60 // seconds
		return v.delay(registry, tokens, cdn) >= timeout
	}},
	{"Scanner and large layer", func(v violation) bool {
		return v.scenario.Image == largeImage && v.hasFault(func(f fault) bool {
			return f.Kind == hold || f.Kind == trickle || (f.Kind == late && f.Service == cdn)
		})
	}},
	{"Scanner and many layers", func(v violation) bool {
		return v.scenario.Image == deepImage && v.hasFault(func(f fault) bool {
			return f.Kind == trickle && f.affects(v.pull.Host)
		})
	}},
	{"One slow connection", func(v violation) bool {
		return v.hasFault(func(f fault) bool { return f.Kind == crawl && f.Seconds+f.First > 0 })
	}},
	{"Two affected nodes", func(v violation) bool {
		servers := v.Servers()
		for _, b := range v.image.blobs {
			if len(v.Nodes) > 1 && v.areAffected(v.Owner(b.digest), v.Successor(b.digest)) {
				return true
			}
		}
		return len(servers) == 3 && slices.ContainsFunc([]int{0, 1, 2}, func(i int) bool {
			return v.areAffected(servers[i], servers[(i+1)%3])
		})
	}},
	{"Slow single server", func(v violation) bool {
		return len(v.Servers()) == 1 && v.hasFaultElsewhere(func(f fault) bool {
			isSlow := slices.Contains([]faultKind{dropped, slowConnect, silent, late}, f.Kind)
			return isSlow && f.Service != cdn && f.affects(0)
		})
	}},
	{"Rate-limited owner", func(v violation) bool {
		return v.got.firstErr == nil && v.hasFaultElsewhere(func(f fault) bool {
			return f.hasStatus(http.StatusTooManyRequests) && v.affectsOwner(f, anySize)
		})
	}},
	{"Rejected owner", func(v violation) bool {
		return v.hasFaultElsewhere(func(f fault) bool {
			isFinal := f.hasStatus(http.StatusBadRequest, http.StatusUnauthorized, http.StatusNotFound)
			failsPull := f.Kind == corrupt || (isFinal && v.scenario.Engine == podman)
			return failsPull && v.affectsOwner(f, anySize)
		})
	}},
	{"Slow owner of a small layer", func(v violation) bool {
		return v.hasFaultElsewhere(func(f fault) bool { return f.Kind == trickle && v.affectsOwner(f, mib) })
	}},
}

func TestExceptionsAreDocumented(t *testing.T) {
	page, err := os.ReadFile("../../docs/failures.md")
	testfarm.NoError(t, err)

	for _, e := range exceptions {
		if got := bytes.Count(page, []byte("| "+e.name+" |")); got != 1 {
			t.Errorf("docs/failures.md has %d table rows for the exception %q; want 1", got, e.name)
		}
	}
}

const anySize = 1 << 40

func (f fault) hasStatus(codes ...int) bool {
	return f.Kind == status && f.Service != oneTag && slices.Contains(codes, f.N)
}

func (v violation) hasFault(matches func(fault) bool) bool {
	return slices.ContainsFunc(v.scenario.Faults, matches)
}

// hasFaultElsewhere is like hasFault, but ignores the faults that affect the pulling host itself.
func (v violation) hasFaultElsewhere(matches func(fault) bool) bool {
	return v.hasFault(func(f fault) bool { return !f.affects(v.pull.Host) && f.Service != oneTag && matches(f) })
}

// delay returns the total number of seconds for which faults in the given services delay a response.
func (v violation) delay(services ...service) (total int) {
	for _, f := range v.scenario.Faults {
		isDelay := f.Kind == late || f.Kind == slowConnect || f.Kind == hold
		if !isDelay || !slices.Contains(services, f.Service) {
			continue
		}

		if f.Seconds > 0 {
			total += min(f.N, f.Seconds)
		} else {
			total += f.N
		}
	}
	return total
}

// affectsOwner reports whether f affects the owner of a blob that has at most maxBytes.
func (v violation) affectsOwner(f fault, maxBytes int) bool {
	return slices.ContainsFunc(v.image.blobs, func(b blob) bool {
		return len(b.data) <= maxBytes && f.affects(slices.Index(v.Nodes, v.Owner(b.digest)))
	})
}

// areAffected reports whether both nodes suffer from faults that spare the pulling host.
func (v violation) areAffected(a, b *testfarm.Node) bool {
	isAffected := func(n *testfarm.Node) bool {
		return v.hasFaultElsewhere(func(f fault) bool { return f.affects(slices.Index(v.Nodes, n)) })
	}
	return isAffected(a) && isAffected(b)
}
