package health

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func adviceInPod(kind string) string {
	i := slices.IndexFunc(warningKinds[:], func(k warningKind) bool { return k.name == kind })
	return Advise(adminapi.NodeStatus{InPod: true}, warningKinds[i].advice)
}

// Losing quorum does not destroy the catalog, so the advice must not suggest starting with an empty catalog.
func TestAdviceInPodDoesNotSuggestEmptyingCatalog(t *testing.T) {
	for _, kind := range []string{adminapi.WarnCatalog, adminapi.WarnQuorum} {
		if got := adviceInPod(kind); strings.Contains(got, "--empty") {
			t.Errorf("advice for %s = %q; want no mention of --empty", kind, got)
		}
	}
}

func TestAdviceInPodSuggestsRestoreAsLastResort(t *testing.T) {
	catalogAdviceInPod := func(state string) string {
		var s adminapi.CatalogStatus
		s.State = state
		return Advise(adminapi.NodeStatus{InPod: true}, catalogAdvice(&s, []string{"b", "c"}, nil))
	}

	for _, c := range []struct{ advice, want string }{
		{adviceInPod(adminapi.WarnQuorum), "servers.replicas.*permanently lost.*catalog restore"},
		{catalogAdviceInPod(adminapi.CatalogNoQuorum), "servers.replicas.*permanently lost.*catalog restore"},
		{adviceInPod(adminapi.WarnCatalogLost), "move it back.*catalog restore"},
		{catalogAdviceInPod(adminapi.CatalogLost), "move it back.*catalog restore"},
	} {
		if !regexp.MustCompile(c.want).MatchString(c.advice) {
			t.Errorf("advice = %q; want a match for %q", c.advice, c.want)
		}
	}
}

func TestAdviceInPodSuggestsImagePullSecrets(t *testing.T) {
	got := adviceInPod(adminapi.WarnPrivate)
	if !strings.Contains(got, "imagePullSecrets") || strings.Contains(got, "shared") {
		t.Errorf("advice = %q; want it to mention imagePullSecrets and not the shared setting", got)
	}
}

func TestAdviceInPodOmitsHostOnlyInstructions(t *testing.T) {
	all := append(slices.Collect(maps.Values(upstreamAdvice)), credentialsAdvice)
	for _, kind := range warningKinds {
		all = append(all, kind.advice)
	}

	hostOnly := regexp.MustCompile(`p2pd\.yaml|p2pctl setup|trust store|ca_file|systemctl|journalctl`)
	for _, advice := range all {
		if got := Advise(adminapi.NodeStatus{InPod: true}, advice); hostOnly.MatchString(got) {
			t.Errorf("advice = %q; want no mention of %s", got, hostOnly.FindString(got))
		}
	}
}

func TestOutageAdviceMentionsPrivateImages(t *testing.T) {
	if got := upstreamAdvice[adminapi.CauseOutage]; !strings.Contains(got, "private images") {
		t.Errorf("outage advice = %q; want it to mention private images", got)
	}
}
