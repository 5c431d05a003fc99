package doctor_test

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/doctor"
)

// Each fault must affect only the related checks, and every reported problem must have a hint.
func TestDoctorReportsEachFaultWithHint(t *testing.T) {
	var (
		n adminapi.NodeStatus
		p adminapi.Probes
		c adminapi.CatalogStatus
	)

	for want, fault := range map[string]func(){
		"": func() {},
		"to members failed": func() {
			p.Members[0].Error = "refused"
			p.Members[0].UDP = false
		},
		"from members failed": func() { p.Members[0].ReachesBack = false },
		"gossip failed":       func() { p.Members[0].UDP = false },
		"clocks warning":      func() { p.Members[0].ClockOffset = -6 },
		"quorum failed":       func() { c.State = adminapi.CatalogNoQuorum },
		"quorum warning":      func() { c.Degraded = true },
		"disk warning":        func() { p.MinFreeBytes = 1 },
		"disk failed":         func() { n.Store.Alarm = "read-only" },
		"docker.io warning": func() {
			n.Upstream.Upstreams = map[string]adminapi.UpstreamStats{"docker.io": {RateLimit: 100, RateRemaining: 9}}
		},
		"docker.io failed": func() {
			p.Upstreams["docker.io"] = "no route"
			p.Members[0].Server = true
		},
		"docker.io failed, internet failed": func() { p.Upstreams["docker.io"] = "no route" },
		"certificate failed": func() {
			c.State = adminapi.CatalogNoQuorum
			n.Trust.Waiting = "waits for a token"
		},
	} {
		n = adminapi.NodeStatus{ID: "a", Trust: adminapi.NodeTrust{Server: true}}
		p = adminapi.Probes{
			Members: []adminapi.MemberProbe{
				{ID: "b", Egress: true, ReachesBack: true, UDP: true},
			},
			Upstreams: map[string]string{"docker.io": ""},
		}
		c.State = adminapi.CatalogVoter
		c.Degraded = false
		fault()

		var got []string
		for _, r := range doctor.Farm(n, p, c) {
			if r.Level != doctor.OK {
				got = append(got, r.Check+" "+string(r.Level))
			}
			if (r.Hint == "") != (r.Level == doctor.OK) {
				t.Errorf("doctor reported %+v; want a hint if and only if the level is not OK", r)
			}
		}

		if strings.Join(got, ", ") != want {
			t.Errorf("problems = %q; want %q", got, want)
		}
	}
}

func TestDoctorHintsIdentifyLikelyCause(t *testing.T) {
	var n adminapi.NodeStatus
	n.Addresses.Peer = "127.0.0.1:5947"
	n.Upstream.Upstreams = map[string]adminapi.UpstreamStats{"blobs.test": {Problem: "requests for blobs fail"}}
	p := adminapi.Probes{
		Members: []adminapi.MemberProbe{{Error: "refused"}},
		Upstreams: map[string]string{
			"blobs.test":   "",
			"failing.test": "status 503",
			"lost.test":    "no such host",
		},
		Failing: []string{"failing.test"},
	}

	hints := map[string]string{}
	for _, r := range doctor.Farm(n, p, adminapi.CatalogStatus{}) {
		hints[r.Check] = r.Hint
	}

	for check, want := range map[string]string{
		"blobs.test":   "CDN",
		"failing.test": "status page",
		"lost.test":    "DNS",
		"to members":   "IPv6",
	} {
		if !strings.Contains(hints[check], want) {
			t.Errorf("hint for %s = %q; want it to contain %q", check, hints[check], want)
		}
	}
}

func TestDoctorWarnsIfDiskIsTooFullForPushes(t *testing.T) {
	n := adminapi.NodeStatus{Hosted: &adminapi.Hosted{NoSpace: true}}
	for _, r := range doctor.Farm(n, adminapi.Probes{}, adminapi.CatalogStatus{}) {
		if r.Check == "disk" && r.Level == doctor.Warning && strings.Contains(r.Hint, "hosted.min_free") {
			return
		}
	}
	t.Error("doctor reported no disk warning that mentions hosted.min_free")
}

func TestDoctorNamesHostsToRemove(t *testing.T) {
	gone := func(id, name string) adminapi.MemberProbe {
		return adminapi.MemberProbe{ID: id, Name: name, Error: "refused"}
	}
	running := adminapi.MemberProbe{ID: "id-1", Name: "web-1"}

	for want, members := range map[string][]adminapi.MemberProbe{
		"p2pctl node rm web-2 on a server":                       {running, gone("id-2", "web-2")},
		"p2pctl node rm id-3 on a server":                        {running, gone("id-3", "web-1")},
		"p2pctl node rm id-5 on a server":                        {running, gone("id-5", "a;reboot")},
		"p2pctl node rm NAME on a server, where NAME is a or db": {gone("id-6", "a"), gone("id-7", "db")},
	} {
		got := doctor.Farm(adminapi.NodeStatus{}, adminapi.Probes{Members: members}, adminapi.CatalogStatus{})[0]
		if !strings.HasSuffix(got.Hint, want) {
			t.Errorf("hint = %q; want it to end with %q", got.Hint, want)
		}
	}
}
