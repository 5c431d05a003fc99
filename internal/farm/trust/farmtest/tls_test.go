package farmtest

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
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

// trusting returns a client on a host that accepts only certificates of the CAs in pem.
func trusting(t *testing.T, on *simnet.Host, pem string) *http.Client {
	t.Helper()
	pool := x509.NewCertPool()
	if pem != "" && !pool.AppendCertsFromPEM([]byte(pem)) {
		t.Fatalf("no certificate in %q", pem)
	}
	transport := on.Transport()
	transport.TLSClientConfig = &tls.Config{RootCAs: pool}
	return &http.Client{Transport: transport}
}

// On addresses beyond loopback, the registry uses TLS with a certificate of the farm's CA, and pushes need a user. On
// loopback nothing changes.
func TestBeyondLoopbackTheRegistryShowsACertificateOfTheFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t,
			testfarm.Options{Servers: 2, Change: func(_ int, c *node.Config) { testfarm.WithRegistryTLS(c) }})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "secret")
		ca, err := f.Nodes[1].Admin().FarmCA(t.Context(), time.Second)
		if err != nil {
			t.Fatal(err)
		}
		client, stranger := trusting(t, f.Outside, ca.PEM), trusting(t, f.Outside, "")
		blob := bytes.Repeat([]byte("blob"), 1<<18)
		digest := oci.FromBytes("sha256", blob).String()
		for i, n := range f.Nodes {
			registry := testfarm.RegistryOverTLS(n)
			if res, err := stranger.Get("https://" + registry + "/v2/"); err == nil {
				_ = res.Body.Close()
				t.Errorf("a client without the CA was answered %d at %s", res.StatusCode, registry)
			}
			if res, err := stranger.Get("http://" + registry + "/v2/"); err == nil {
				_ = res.Body.Close()
				if res.StatusCode != http.StatusBadRequest {
					t.Errorf("in the clear %s answers %d; want 400 at most", registry, res.StatusCode)
				}
			}
			push := func(as string) int {
				q, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
					"https://"+registry+"/v2/farm.internal/team/app/blobs/uploads/?digest="+digest,
					bytes.NewReader(blob))
				if err != nil {
					t.Fatal(err)
				}
				if as != "" {
					q.SetBasicAuth(as, "secret")
				}
				res, err := client.Do(q)
				if err != nil {
					t.Fatal(err)
				}
				_ = res.Body.Close()
				return res.StatusCode
			}
			if got := push(""); got != http.StatusUnauthorized && got != http.StatusForbidden {
				t.Errorf("a push by nobody at %s = %d; want 401 or 403", registry, got)
			}
			if got := push("alice"); got != http.StatusCreated {
				t.Errorf("a push by a user at %s = %d; want 201", registry, got)
			}
			other := f.Nodes[1-i]
			for url, client := range map[string]*http.Client{
				"https://" + testfarm.RegistryOverTLS(other): client,
				other.URL(): other.Client(),
			} {
				res, err := client.Get(url + "/v2/farm.internal/team/app/blobs/" + digest)
				if err != nil {
					t.Errorf("a pull by nobody at %s = %v", url, err)
					continue
				}
				got, err := io.ReadAll(res.Body)
				_ = res.Body.Close()
				if err != nil || res.StatusCode != http.StatusOK || !bytes.Equal(got, blob) {
					t.Errorf("a pull by nobody at %s = %d, %d bytes, %v; want the blob",
						url, res.StatusCode, len(got), err)
				}
			}
		}
		agent := f.AddAgent(testfarm.WithRegistryTLS)
		if !testfarm.HasAlarm(agent, "only servers can set registry.tls.mode to `farm`") {
			t.Errorf("alarms of an agent = %q; want one about registry.tls.mode", agent.MustStatus().Alarms)
		}
		if res, err := client.Get("https://" + testfarm.RegistryOverTLS(agent) + "/v2/"); err == nil {
			_ = res.Body.Close()
			t.Error("an agent's registry has a certificate of the farm")
		}
		if !strings.HasPrefix(ca.PEM, "-----BEGIN CERTIFICATE-----") || strings.Contains(ca.PEM, "KEY") {
			t.Errorf("CA = %q; want certificates alone", ca.PEM)
		}
	})
}
