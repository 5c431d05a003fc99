package farmtest

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

// clientTrusting returns an HTTP client that runs on the given host and trusts only the CAs in pem.
func clientTrusting(t *testing.T, host *simnet.Host, pem string) *http.Client {
	t.Helper()
	pool := x509.NewCertPool()
	if pem != "" && !pool.AppendCertsFromPEM([]byte(pem)) {
		t.Fatalf("no certificate in %q", pem)
	}
	transport := host.Transport()
	transport.TLSClientConfig = &tls.Config{RootCAs: pool}
	return &http.Client{Transport: transport}
}

// On non-loopback addresses, the registry uses TLS with a certificate from the farm's CA, and pushes require
// credentials. The loopback address still serves plain HTTP.
func TestRegistryTLSUsesFarmCertificate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t,
			testfarm.Options{Servers: 2, Change: func(_ int, c *node.Config) { testfarm.WithRegistryTLS(c) }})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "secret")
		testfarm.SetPermissions(t, f, `rules:
- {match: "*", who: alice, allow: write}
- {match: "*", who: anonymous, allow: read}`)
		ca, err := f.Nodes[1].Admin().FarmCA(t.Context(), time.Second)
		if err != nil {
			t.Fatal(err)
		}

		client, noCAClient := clientTrusting(t, f.Outside, ca.PEM), clientTrusting(t, f.Outside, "")
		blob := bytes.Repeat([]byte("blob"), 1<<18)
		digest := oci.FromBytes("sha256", blob).String()

		for i, n := range f.Nodes {
			registry := testfarm.RegistryOverTLS(n)
			if res, err := noCAClient.Get("https://" + registry + "/v2/"); err == nil {
				_ = res.Body.Close()
				t.Errorf("client without the CA got status %d from %s; want a TLS error", res.StatusCode, registry)
			} else if !errors.As(err, new(x509.UnknownAuthorityError)) {
				t.Errorf("GET from %s without the CA = %v; want an unknown authority error", registry, err)
			}
			if res, err := noCAClient.Get("http://" + registry + "/v2/"); err == nil {
				_ = res.Body.Close()
				if res.StatusCode != http.StatusBadRequest {
					t.Errorf("plain HTTP request to %s returned %d; want 400 or a connection error",
						registry, res.StatusCode)
				}
			}

			push := func(user string) int {
				q, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
					"https://"+registry+"/v2/farm.internal/team/app/blobs/uploads/?digest="+digest,
					bytes.NewReader(blob))
				if err != nil {
					t.Fatal(err)
				}
				if user != "" {
					q.SetBasicAuth(user, "secret")
				}

				res, err := client.Do(q)
				if err != nil {
					t.Fatal(err)
				}
				_ = res.Body.Close()
				return res.StatusCode
			}

			if got := push(""); got != http.StatusUnauthorized && got != http.StatusForbidden {
				t.Errorf("anonymous push to %s returned %d; want 401 or 403", registry, got)
			}
			if got := push("alice"); got != http.StatusCreated {
				t.Errorf("authenticated push to %s returned %d; want 201", registry, got)
			}

			other := f.Nodes[1-i]
			for url, client := range map[string]*http.Client{
				"https://" + testfarm.RegistryOverTLS(other): client,
				other.URL(): other.Client(),
			} {
				res, err := client.Get(url + "/v2/farm.internal/team/app/blobs/" + digest)
				if err != nil {
					t.Errorf("anonymous pull from %s failed: %v", url, err)
					continue
				}
				got, err := io.ReadAll(res.Body)
				_ = res.Body.Close()
				if err != nil || res.StatusCode != http.StatusOK || !bytes.Equal(got, blob) {
					t.Errorf("anonymous pull from %s = status %d, %d bytes, %v; want 200 and the pushed blob",
						url, res.StatusCode, len(got), err)
				}
			}
		}

		agent := f.AddAgent(testfarm.WithRegistryTLS)
		if !testfarm.HasAlarm(agent, "only servers can set registry.tls.mode to `farm`") {
			t.Errorf("agent alarms = %q; want an alarm about registry.tls.mode", agent.MustStatus().Alarms)
		}
		if res, err := client.Get("https://" + testfarm.RegistryOverTLS(agent) + "/v2/"); err == nil {
			_ = res.Body.Close()
			t.Error("HTTPS request to an agent's registry succeeded; want an error")
		} else if !strings.Contains(err.Error(), "remote error: tls") {
			t.Errorf("HTTPS request to an agent's registry = %v; want the agent to abort the handshake", err)
		}

		if !strings.HasPrefix(ca.PEM, "-----BEGIN CERTIFICATE-----") || strings.Contains(ca.PEM, "KEY") {
			t.Errorf("FarmCA() = %q; want certificates only, without a private key", ca.PEM)
		}
	})
}
