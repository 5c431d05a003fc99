package main

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/node"
)

func TestPortConflictDetection(t *testing.T) {
	at := func(address string) []netip.AddrPort { return []netip.AddrPort{netip.MustParseAddrPort(address)} }
	cfg := node.Default(t.TempDir())

	for want, cases := range map[string][]foreignSockets{
		"stop it, or choose another port with registry.listen": {
			{listening: at("0.0.0.0:5000"), blocked: at("127.0.0.1:5000")},
			{listening: at("[::]:5000")},
			{listening: at("[::1]:5000")},
		},
		"wait a minute": {{blocked: at("127.0.0.1:5000")}},
		"gossip.listen": {{udp: at("10.0.0.5:5946")}},
	} {
		for _, sockets := range cases {
			if got := sockets.conflicts(cfg); len(got) != 1 || !strings.Contains(got[0].Text, want) {
				t.Errorf("port conflicts with sockets %v = %v; want one conflict whose message contains %q",
					sockets, got, want)
			}
		}
	}

	harmless := foreignSockets{listening: at("10.0.0.5:5000"), udp: at("[::]:5000")}
	if got := harmless.conflicts(cfg); got != nil {
		t.Errorf("port conflicts with sockets %v = %v; want none", harmless, got)
	}
}
