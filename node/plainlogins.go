package node

import (
	"strings"
	"sync"
	"time"
)

// plainLoginMemory is how long status reports a client that logged in without TLS. It covers a nightly job.
const plainLoginMemory = 25 * time.Hour

// plainLogins remembers the last local client that sent credentials to the hosted prefix in plain HTTP. Its settings
// may be anywhere, such as in a script, so only its requests reveal them. The zero value is ready for concurrent use.
type plainLogins struct {
	mu     sync.Mutex
	client string
	at     time.Time
}

// record notes a request. It keeps only a known product name, because any process can choose its User-Agent header.
//
// It ignores Docker, which retries any failed login in plain HTTP. The survey of the engines checks Docker's settings.
func (p *plainLogins) record(userAgent string) {
	if strings.HasPrefix(strings.ToLower(userAgent), "docker") {
		return
	}

	client := "a client"
	for product, name := range map[string]string{
		"buildkit/":             "BuildKit",
		"crane/":                "crane",
		"go-containerregistry/": "crane",
		"oras/":                 "oras",
		"regclient/":            "regctl",
	} {
		if strings.HasPrefix(userAgent, product) {
			client = name
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.client = client
	p.at = time.Now()
}

// notice describes the last request in the form of NodeStatus.SetupNotice. It returns "" if there was none recently.
func (p *plainLogins) notice(prefix string) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.client == "" || time.Since(p.at) > plainLoginMemory {
		return ""
	}
	return p.client + " recently sent a password for " + prefix + " in plain HTTP: " +
		"give it the node's certificate as hosted.md describes"
}
