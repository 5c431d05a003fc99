package main

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
)

func TestBannerExplainsHowToUseRegistry(t *testing.T) {
	cfg := node.Default("./.p2pd")
	text := bannerText("vm-1", "127.0.0.1:5000", cfg)
	for _, want := range []string{
		"To try it without changing Docker:\n\n  docker pull 127.0.0.1:5000/library/alpine\n",
		`{ "registry-mirrors": ["http://127.0.0.1:5000"] }`, "P2PD_UPSTREAMS=",
		"certs.d/docker.io/hosts.toml", `[host."http://127.0.0.1:5000/v2"]`,
		"certs.d/_default/hosts.toml", `[host."https://127.0.0.1:0"]`,
	} {
		if !strings.Contains(text, want) {
			t.Errorf("banner does not contain %q:\n%s", want, text)
		}
	}
	if strings.Contains(text, "Other registries are") || strings.Contains(text, "localhost") {
		t.Errorf("default banner mentions other registries or localhost; want neither:\n%s", text)
	}

	cfg.Mirror.Upstreams["quay.io"] = mirror.Upstream{}
	cfg.Mirror.Upstreams["ghcr.io"] = mirror.Upstream{}
	const want = "as 127.0.0.1:5000/REGISTRY/…:\n\n  ghcr.io\n  quay.io\n"
	if text := bannerText("vm-1", "127.0.0.1:5000", cfg); !strings.Contains(text, want) {
		t.Errorf("banner does not contain %q:\n%s", want, text)
	}
}

func TestClientAddressReplacesWildcardWithLoopback(t *testing.T) {
	for address, want := range map[string]string{
		"0.0.0.0:5000":   "127.0.0.1:5000",
		"[::]:5001":      "127.0.0.1:5001",
		"127.0.0.7:5000": "127.0.0.7:5000",
		"10.0.0.5:5000":  "10.0.0.5:5000",
	} {
		if got := clientAddress(address); got != want {
			t.Errorf("clientAddress(%q) = %q; want %q", address, got, want)
		}
	}
}
