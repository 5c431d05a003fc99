package farmtest

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/certs"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// These tests check that a faulty network path between one host and the upstream does not disrupt the rest of the farm.

// maxFailoverDelay is the longest delay that one host's faulty network path may add to a pull.
const maxFailoverDelay = 10 * time.Second

// tagPull returns a function that pulls the tag "1" of a repository.
func tagPull(t *testing.T, repo string) func(*testfarm.Node) error {
	return func(n *testfarm.Node) error {
		_, err := enginePull(t.Context(), n, repo)
		return err
	}
}

// If a site blocks Docker Hub, pulls from other registries succeed without delays or warnings (P16).
func TestBlockedDockerHubAffectsNoOtherUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.New(t, hub.Config{})
		other := f.AddUpstream("registry.example", nil)
		f.HubHost.Disconnect()
		f.Start(testfarm.Options{Servers: 3, Agents: 5, Change: func(_ int, c *node.Config) { other.Mirror(c) }})
		time.Sleep(time.Minute)

		i := testfarm.RandomImage(t, 4700, "amd64")
		testfarm.NoError(t, i.AddTo(other, testfarm.Web, "1"))
		testfarm.WantWithin(t, "the pull",
			testfarm.StartPulls(t, tagPull(t, other.Name+"/"+testfarm.Web), f.Nodes...)(), time.Second)

		if got := other.Stats().Blobs[i.Layers[0].Digest.String()].Bytes; got != i.Layers[0].Size {
			t.Errorf("upstream sent %d bytes of the layer; want %d", got, i.Layers[0].Size)
		}
		if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); len(s.Warnings) > 0 {
			t.Errorf("warnings = %v; want none", s.Warnings)
		}
	})
}

// partitions contains functions that disconnect a host from Docker Hub in different ways.
var partitions = map[string]func(*testfarm.Farm, *testfarm.Node){
	"packets dropped": func(f *testfarm.Farm, n *testfarm.Node) { f.Network.Partition(n.Host, f.HubHost) },
	"connections rejected": func(f *testfarm.Farm, n *testfarm.Node) {
		f.Network.SetPath(n.Host, f.HubHost, simnet.Path{Rejects: true})
		f.Network.BlackholeConns(n.Host, f.HubHost)
	},
}

// If a blob's owner loses its connection to the upstream, another node takes over the download promptly (P16).
func TestDownloadFailsOverQuicklyIfNodeLosesUpstream(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	const size, rate = 24 * mib, 8 * mib
	for how, partition := range partitions {
		for when, delay := range map[string]time.Duration{"idle": 0, "during download": time.Second} {
			t.Run(how+", "+when, func(t *testing.T) {
				testfarm.Test(t, func(t *testing.T) {
					f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
					owner := f.Nodes[2]
					// Pull a blob first, so that the owner has an idle upstream connection.
					testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, owner, 4710, mib), owner)

					d := testfarm.PutOwnedBy(t, f, owner, 4711, size)
					f.Hub.SetRate(rate)
					time.AfterFunc(delay, func() { partition(f, owner) })
					time.Sleep(time.Millisecond)

					took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)()
					testfarm.WantWithin(t, "the pull", took, testfarm.TimeFor(size, rate)+maxFailoverDelay)
					if got := testfarm.UpstreamBytes(f, d); got > size+3*mib {
						t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most 3 MiB extra", got, size)
					}
				})
			})
		}
	}
}

// If one server cannot reach the upstream, pulls still get current manifests after only a short delay (P16).
func TestPartitionedServerFailsOverQuickly(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for how, partition := range partitions {
		t.Run(how, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
				repo := func(i uint64) string { return fmt.Sprint("team/app", i) }
				for i := range uint64(6) { // give each server idle connections and cached tags, which move later
					wantImage(t, f.Nodes[3], repo(i), testfarm.PutImage(t, f, 4720+i, repo(i), "1"))
				}

				partition(f, f.Nodes[1])
				time.Sleep(2 * time.Second)
				for i := range uint64(12) {
					want := testfarm.PutImage(t, f, 4730+i, repo(i), "1", 3000)
					start := time.Now()
					wantImage(t, f.Nodes[i%4], repo(i), want)
					limit := maxFailoverDelay
					if i%4 == 1 {
						// No other node is waiting for this server's blobs, so failover requires a dial timeout.
						limit *= 2
					}
					testfarm.WantWithin(t, "the pull", time.Since(start), limit)
				}

				if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); !strings.Contains(got, "fails on 1 of 4") {
					t.Errorf("warnings = %s; want an upstream failure on 1 of 4 members", got)
				}
			})
		})
	}
}

// If no server can reach the upstream, agents can still pull, and they download each blob only once (P16).
func TestPartitionedServersDoNotBlockAgents(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for how, partition := range partitions {
		for pulling := range 2 {
			t.Run(fmt.Sprintf("%s, %d pulling", how, pulling+1), func(t *testing.T) {
				testfarm.Test(t, func(t *testing.T) {
					f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
					i := testfarm.PutImage(t, f, 4740, testfarm.Web, "1", slices.Repeat([]int64{mib / 2}, 10)...)
					for _, n := range f.Servers() {
						partition(f, n)
					}

					took := testfarm.StartPulls(t, tagPull(t, testfarm.Web), f.Agents()[:pulling+1]...)()
					testfarm.WantWithin(t, "the first pull", took, 20*time.Second)
					testfarm.WantCopies(t, f, i, 1)
				})
			})
		}
	}
}

// A slow upstream must not make every host download the manifest, because each GET counts against Docker Hub's limit.
func TestSlowUpstreamCausesFewManifestGets(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 5})
		testfarm.PutImage(t, f, 4741, testfarm.Web, "1", 3000)
		f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Delay, Wait: 9 * time.Second})

		testfarm.StartPulls(t, tagPull(t, testfarm.Web), f.Nodes...)()
		if got := f.Hub.Stats().ManifestGets; got > 4 {
			t.Errorf("upstream received %d manifest GETs; want at most 4 (2 servers with 2 attempts each)", got)
		}
	})
}

// If only one host cannot reach the upstream, the status suggests setting `egress: no` on that host (P16).
func TestStatusSuggestsDisablingEgress(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Network.Partition(m.Agent.Host, m.HubHost)
		testfarm.PullAt(m.T, testfarm.AppRepo, testfarm.PutOwnedBy(m.T, m.Farm, m.Agent, 4745, mib), m.Nodes...)
		m.Eventually("the status to suggest disabling egress", func() bool {
			const advice = "from node-1: if that is intended, set `egress: no`"
			return strings.Contains(testfarm.WarningsOf(m.T, m.Farm, adminapi.WarnUpstream), advice)
		})
	})
}

// If the node that downloads a blob has a slow link to the upstream, the next node on the hash ring takes over (P16).
func TestSlowDownloadIsTakenOverByAnotherNode(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
		owner := f.Nodes[2]
		f.Network.SetPath(owner.Host, f.HubHost, simnet.Path{Rate: testfarm.Mbit})
		d := testfarm.PutOwnedBy(t, f, owner, 4750, 32*mib)

		testfarm.WantWithin(t, "the pull",
			testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)(), maxFailoverDelay)
		if got := f.Sum("p2pd_transfer_takeover_fetches_total"); got != 1 {
			t.Errorf("other nodes took over the download %v times; want 1", got)
		}
	})
}

// If the upstream is equally slow for all nodes, their attempts to take over each other's slow downloads add at most 5%
// to the upstream traffic (P1).
func TestSlowUpstreamCausesLittleDuplicateTraffic(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		link, limit int64
		copies      float64
	}{
		"slow link":             {link: 8 * testfarm.Mbit, copies: 1.05},
		"very slow link":        {link: testfarm.Mbit, copies: 1.05},
		"configured rate limit": {limit: 2 * testfarm.Mbit, copies: 1},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4, Change: func(_ int, n *node.Config) {
					n.Mirror.UpstreamRate = c.limit
				}})
				f.HubHost.SetNetworkLink(simnet.NetworkLink{Up: c.link, Delay: 10 * time.Millisecond})
				i := testfarm.PutImage(t, f, 4760, testfarm.AppRepo, "1", 16*mib, 8*mib, 4*mib)

				testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 3), f.Nodes...)()
				testfarm.WantCopies(t, f, i, c.copies)
			})
		})
	}
}

// Pulls recover promptly if a NAT gateway silently drops idle upstream connections (P16).
func TestPullSurvivesDroppedNATConnections(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		for seed := range uint64(3) {
			testfarm.PutImage(t, f, 4770+seed, testfarm.Web, "1", mib, mib, mib, 3000, 3000)
			testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, tagPull(t, testfarm.Web), f.Nodes...)(),
				maxFailoverDelay)

			time.Sleep(5 * time.Second)
			for _, n := range f.Nodes {
				f.Network.BlackholeConns(n.Host, f.HubHost)
			}
		}
	})
}

// Pulls succeed if every DNS lookup takes five seconds, as it does when the first name server is unresponsive (P16).
func TestPullSurvivesSlowDNS(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Network.SetLookupTime(5 * time.Second)
		for seed := range uint64(2) { // the first round creates the tag, and the second moves it
			want := testfarm.PutImage(m.T, m.Farm, 4780+seed, testfarm.Web, "1", mib)
			if got, err := enginePull(m.T.Context(), m.Agent, testfarm.Web); err != nil || got != want.Digest.String() {
				m.T.Errorf("pull with slow DNS returned digest %s, error %v; want digest %s", got, err, want.Digest)
			}
			time.Sleep(10 * time.Minute) // let connections and tokens expire
		}
	})
}

// Nodes do not follow redirects to internal addresses. They pass the redirect on to the client, because Podman does not
// fall back to the upstream after a mirror has served the manifest (P16).
func TestRedirectToInternalHostPassedToClient(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.New(t, hub.Config{})
		other := f.AddUpstream("registry.example", func(c *hub.Config) {
			c.CDNListener = f.Listen(f.Outside, ":8443")
			c.Users = map[string]string{"alice": "a-pass"}
			c.Private = map[string][]string{testfarm.SecretRepo: {"alice"}}
		})
		f.Network.SetName("cdn."+other.Name, f.Outside.IP())
		f.Start(testfarm.Options{Servers: 1, Agents: 2, Change: func(_ int, c *node.Config) { other.Mirror(c) }})

		i := testfarm.RandomImage(t, 4790, "amd64")
		testfarm.NoError(t, errors.Join(i.AddTo(other, testfarm.Web, "1"), i.AddTo(other, testfarm.SecretRepo, "1")))

		get := func(n *testfarm.Node, repo string, creds ...string) testfarm.Reply {
			repo = other.Name + "/" + repo
			n.Request(t.Context(), http.MethodGet, repo+"/manifests/1", append(creds, testfarm.AcceptAll...)...)
			return n.Request(t.Context(), http.MethodGet, repo+"/blobs/"+i.Layers[0].Digest.String(), creds...)
		}

		for _, n := range f.Nodes {
			private := get(n, testfarm.SecretRepo, "Authorization", testfarm.BasicAuth("alice:a-pass"))
			for _, r := range []testfarm.Reply{get(n, testfarm.Web), private} {
				if r.Status != http.StatusTemporaryRedirect || r.Took > maxFailoverDelay {
					t.Fatalf("GET of the layer at %s = %d %s after %v; want 307 within %v",
						n.Name(), r.Status, r.Body, r.Took, maxFailoverDelay)
				}

				layer, err := f.Client(n.Host).Get(r.Header.Get("Location"))
				testfarm.NoError(t, err)
				if _ = layer.Body.Close(); layer.ContentLength != i.Layers[0].Size {
					t.Errorf("GET of the redirect target = %s with %d bytes; want %d bytes",
						layer.Status, layer.ContentLength, i.Layers[0].Size)
				}
			}

			if r := get(n, testfarm.SecretRepo); r.Status != http.StatusUnauthorized {
				t.Errorf("anonymous GET of the private layer at %s = %d; want 401", n.Name(), r.Status)
			}
		}

		wantAlarm(t, f, other.Name, "private_redirects")
	})
}

// writeClientCertificate writes a certificate and its key to one file.
func writeClientCertificate(t *testing.T, ca *certs.Authority) string {
	t.Helper()
	certificate, err := ca.Certificate("farm")
	testfarm.NoError(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(certificate.PrivateKey)
	testfarm.NoError(t, err)

	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate.Certificate[0]})
	text = append(text, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	file := filepath.Join(t.TempDir(), "client.pem")
	testfarm.NoError(t, os.WriteFile(file, text, 0o600))
	return file
}

// Content that the farm reads with its TLS client certificate is served only if the repository is shared (P6).
func TestClientCertExposesOnlySharedRepos(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		ca, err := certs.New()
		testfarm.NoError(t, err)
		f := testfarm.New(t, hub.Config{})
		other := f.AddUpstream("registry.example", func(c *hub.Config) {
			c.AuthOff = true
			c.TLS.ClientAuth = tls.RequireAndVerifyClientCert
			c.TLS.ClientCAs = ca.Roots()
		})

		file := writeClientCertificate(t, ca)
		shared, err := auth.ParsePattern(testfarm.Web)
		testfarm.NoError(t, err)
		f.Start(testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			other.Mirror(c)
			u := c.Mirror.Upstreams[other.Name]
			u.Client.CertFile = file
			u.Client.KeyFile = file
			u.Shared = []auth.Pattern{shared}
			c.Mirror.Upstreams[other.Name] = u
		}})

		i := testfarm.RandomImage(t, 4795, "amd64")
		testfarm.NoError(t, errors.Join(i.AddTo(other, testfarm.Web, "1"), i.AddTo(other, testfarm.SecretRepo, "1")))
		testfarm.WarmAll(t, f, other.Name+"/"+testfarm.SecretRepo+":1", testfarm.Hour)

		for _, n := range f.Nodes {
			wantImage(t, n, other.Name+"/"+testfarm.Web, i)
			for _, creds := range [][]string{nil, {"Authorization", testfarm.BasicAuth("any:body")}} {
				got := testfarm.StatusOf(t, n, http.MethodHead, other.Name+"/"+testfarm.SecretRepo+"/manifests/1",
					append(creds, testfarm.AcceptAll...)...)
				if got != http.StatusUnauthorized {
					t.Errorf("HEAD of the unshared tag at %s with header %q = %d; want 401", n.Name(), creds, got)
				}
			}
		}
	})
}

// A node recovers from certificate errors after the upstream's CA is installed and the node is reloaded (P16).
func TestHostCAIsTrustedOnceInstalled(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		bundle := filepath.Join(t.TempDir(), "ca-certificates.crt")
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Mirror.HostCAFile = bundle
			c.Mirror.Upstreams[oci.DockerHub] = mirror.DefaultUpstream(oci.DockerHub)
		}})
		n := f.Nodes[0]
		i := testfarm.PutImage(t, f, 4798, testfarm.Web, "1", 3000)

		for range 2 { // repeated failures mark the upstream as unreachable
			wantPullError(t, n, testfarm.Web)
		}
		wantAlarm(t, f, "docker.io", "certificate signed by unknown authority", "ca_file")

		testfarm.NoError(t, os.Symlink(f.HubCAFile(), bundle))
		n.Reload()
		time.Sleep(maxFailoverDelay)
		wantImage(t, n, testfarm.Web, i)
	})
}

func TestHostCAIsTrustedWithoutReload(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		bundle := filepath.Join(t.TempDir(), "ca-certificates.crt")
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Mirror.HostCAFile = bundle
			c.Mirror.Upstreams[oci.DockerHub] = mirror.DefaultUpstream(oci.DockerHub)
		}})
		i := testfarm.PutImage(t, f, 4799, testfarm.Web, "1", 3000)

		testfarm.NoError(t, os.Symlink(f.HubCAFile(), bundle))
		wantImage(t, f.Nodes[0], testfarm.Web, i)
	})
}
