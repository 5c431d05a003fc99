package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/doctor"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

const existingMirrorAdvice = `p2pctl: warning: %s already uses a mirror. The farm will bypass that mirror unless the
upstream's "url" setting points to it. To download from the existing mirror, add this to
p2pd.yaml:

upstreams:
%s
If the mirror requires a password, also set username, password_file and shared for the
upstream, or pulls will bypass the farm. With "shared: true", any client of the farm can
pull everything that this account can read, without credentials. To limit that, list the
repositories instead, as in shared: ["library/*"].

To download directly from the registry, add this instead:

upstreams:
%s
If p2pd.yaml already has an "upstreams" section or an entry for the registry, edit it
instead of adding another. The address in the "url" setting receives the registry
credentials of both your users and the farm. Set the same value on all nodes, and restart
them with sudo systemctl restart p2pd.
`

// warnAboutMirrors prints a warning if the engine has existing mirrors that the farm would bypass.
func (a *app) warnAboutMirrors(e engineconfig.Engine, mirrors []engineconfig.ExistingMirror) {
	if e.IsHostsDir && len(mirrors) > 0 {
		a.inform("warning: containerd has an existing mirror, which the farm uses only if you configure it as an "+
			"upstream; see %s", doctor.ExistingMirrorGuide)
		return
	}
	_, _ = fmt.Fprint(a.stderr, existingMirrorsText(e.Name, mirrors))
}

// existingMirrorsText returns a warning that explains how to keep or bypass each of the engine's existing mirrors. It
// returns "" if mirrors is empty.
func existingMirrorsText(engine string, mirrors []engineconfig.ExistingMirror) string {
	if len(mirrors) == 0 {
		return ""
	}
	var keep, bypass strings.Builder
	seen := map[string]bool{}
	for _, x := range mirrors {
		if seen[x.Upstream()] { // Docker Hub has two names, and a duplicate key would make the file invalid
			continue
		}
		seen[x.Upstream()] = true

		fmt.Fprintf(&keep, "  %s\n", x.KeepSetting())
		fmt.Fprintf(&bypass, "  %s\n", x.BypassSetting())
	}
	return fmt.Sprintf(existingMirrorAdvice, engine, keep.String(), bypass.String())
}

// skipExistingMirrors returns m without the registries that setup must skip because they already have a mirror. It
// records them in p.skipped. If the operator explicitly configured one of them as an upstream, it also sets p.failure,
// except in a pod, which must start regardless.
func (p *setupPlan) skipExistingMirrors(
	e engineconfig.Engine, m engineconfig.Mirror, mirrors []engineconfig.ExistingMirror,
) engineconfig.Mirror {
	for _, x := range mirrors {
		if !x.BlocksSetup {
			continue
		}

		reason := "the farm would bypass the existing mirror " + x.URL
		p.skipped = append(p.skipped,
			engineconfig.Route{Registry: x.Registry, Coverage: engineconfig.BypassesFarm, Reason: reason})
		if slices.Contains(m.Upstreams, x.Registry) && !e.IsHostsDir {
			p.failure = cmp.Or(p.failure, fmt.Errorf(
				"%s was not set up, because %s: set its \"url\" (see the warning above), restart p2pd, and "+
					"repeat this command",
				x.Registry, reason))
		}

		m = m.Keeping(x)
	}
	return m
}
