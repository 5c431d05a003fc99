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

// These tests show that one host's bad path to an upstream is that host's problem.

// maxDetour is the time that a bad path of one host may add to a pull.
const maxDetour = 10 * time.Second

// tagPull returns a function that pulls the tag "1" of a repository.
func tagPull(t *testing.T, repo string) func(*testfarm.Node) error {
	return func(n *testfarm.Node) error {
		_, err := enginePull(t.Context(), n, repo)
		return err
	}
}

// P16.
func TestASiteThatBlocksDockerHubPullsFromAnotherRegistry(t *testing.T) {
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
			t.Errorf("the upstream sent %d bytes of the layer; want it once", got)
		}
		if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); len(s.Warnings) > 0 {
			t.Errorf("warnings = %v; want none", s.Warnings)
		}
	})
}

// cutOffs are the ways in which a host loses its path to Docker Hub.
var cutOffs = map[string]func(*testfarm.Farm, *testfarm.Node){
	"silently": func(f *testfarm.Farm, n *testfarm.Node) { f.Network.Partition(n.Host, f.HubHost) },
	"by a firewall": func(f *testfarm.Farm, n *testfarm.Node) {
		f.Network.SetPath(n.Host, f.HubHost, simnet.Path{Rejects: true})
		f.Network.BlackholeConns(n.Host, f.HubHost)
	},
}

// P16.
func TestAnOwnerThatIsCutOffDelaysNobodyLong(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	const size, rate = 24 * mib, 8 * mib
	for how, cutOff := range cutOffs {
		for when, delay := range map[string]time.Duration{"idle": 0, "in mid-download": time.Second} {
			t.Run(how+", "+when, func(t *testing.T) {
				testfarm.Test(t, func(t *testing.T) {
					f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
					owner := f.Nodes[2]
					testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, owner, 4710, mib),
						owner) // leaves an idle connection
					d := testfarm.PutOwnedBy(t, f, owner, 4711, size)
					f.Hub.SetRate(rate)
					time.AfterFunc(delay, func() { cutOff(f, owner) })
					time.Sleep(time.Millisecond)
					took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)()
					testfarm.WantWithin(t, "the pull", took, testfarm.TimeFor(size, rate)+maxDetour)
					if got := testfarm.UpstreamBytes(f, d); got > size+3*mib {
						t.Errorf("the upstream sent %d bytes; want about %d", got, size)
					}
				})
			})
		}
	}
}

// P16.
func TestAServerThatIsCutOffDelaysNoManifestLong(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for how, cutOff := range cutOffs {
		t.Run(how, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
				repo := func(i uint64) string { return fmt.Sprint("team/app", i) }
				for i := range uint64(6) { // each server gets idle connections, and tags that then move
					wantImage(t, f.Nodes[3], repo(i), testfarm.PutImage(t, f, 4720+i, repo(i), "1"))
				}
				cutOff(f, f.Nodes[1])
				time.Sleep(2 * time.Second)
				for i := range uint64(12) {
					want, start := testfarm.PutImage(t, f, 4730+i, repo(i), "1", 3000), time.Now()
					wantImage(t, f.Nodes[i%4], repo(i), want)
					limit := maxDetour
					if i%4 == 1 {
						// Nobody else waits for a blob that this server owns, so only its dial timeout ends the wait.
						limit *= 2
					}
					testfarm.WantWithin(t, "the pull", time.Since(start), limit)
				}

				if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); !strings.Contains(got, "fails on 1 of 4") {
					t.Errorf("warnings = %s; want one about that server", got)
				}
			})
		})
	}
}

// P16.
func TestAgentsPullWhenAllServersAreCutOff(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for how, cutOff := range cutOffs {
		for pulling := range 2 {
			t.Run(fmt.Sprintf("%s, %d pulling", how, pulling+1), func(t *testing.T) {
				testfarm.Test(t, func(t *testing.T) {
					f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
					i := testfarm.PutImage(t, f, 4740, testfarm.Web, "1", slices.Repeat([]int64{mib / 2}, 10)...)
					for _, n := range f.Servers() {
						cutOff(f, n)
					}
					took := testfarm.StartPulls(t, tagPull(t, testfarm.Web), f.Agents()[:pulling+1]...)()
					testfarm.WantWithin(t, "the first pull", took, 20*time.Second)
					testfarm.WantCopies(t, f, i, 1)
				})
			})
		}
	}
}

// Only a GET counts against Docker Hub's limit.
func TestASlowUpstreamIsNotAskedForAManifestByEveryHost(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 5})
		testfarm.PutImage(t, f, 4741, testfarm.Web, "1", 3000)
		f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Delay, Wait: 9 * time.Second})
		testfarm.StartPulls(t, tagPull(t, testfarm.Web), f.Nodes...)()
		if got := f.Hub.Stats().ManifestGets; got > 4 {
			t.Errorf("the upstream got %d GET requests for the manifest; want two each of two servers", got)
		}
	})
}

// P16.
func TestTheStatusAdvisesEgressNoForAHostBehindAFirewall(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Network.Partition(m.Agent.Host, m.HubHost)
		testfarm.PullAt(m.T, testfarm.AppRepo, testfarm.PutOwnedBy(m.T, m.Farm, m.Agent, 4745, mib), m.Nodes...)
		m.Eventually("the advice", func() bool {
			const advice = "from node-1: if that is intended, set `egress: no`"
			return strings.Contains(testfarm.WarningsOf(m.T, m.Farm, adminapi.WarnUpstream), advice)
		})
	})
}

// P16.
func TestASuccessorTakesOverFromAnOwnerThatDownloadsSlowly(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
		owner := f.Nodes[2]
		f.Network.SetPath(owner.Host, f.HubHost, simnet.Path{Rate: testfarm.Mbit})
		d := testfarm.PutOwnedBy(t, f, owner, 4750, 32*mib)
		testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)(), maxDetour)
		if got := f.Sum("p2pd_transfer_takeover_fetches_total"); got != 1 {
			t.Errorf("%v takeovers; want 1", got)
		}
	})
}

// P1.
func TestADownloadThatIsSlowForEverybodyCrossesOnce(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		link, limit int64
		copies      float64
	}{
		"one slow link":     {link: 8 * testfarm.Mbit, copies: 1.05},
		"a very slow link":  {link: testfarm.Mbit, copies: 1.05},
		"a configured rate": {limit: 2 * testfarm.Mbit, copies: 1},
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

// P16.
func TestAPullSurvivesANATGatewayThatForgetsItsConnections(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		for seed := range uint64(3) {
			testfarm.PutImage(t, f, 4770+seed, testfarm.Web, "1", mib, mib, mib, 3000, 3000)
			testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, tagPull(t, testfarm.Web), f.Nodes...)(),
				maxDetour)
			time.Sleep(5 * time.Second)
			for _, n := range f.Nodes {
				f.Network.BlackholeConns(n.Host, f.HubHost)
			}
		}
	})
}

// P16.
func TestPullsWorkWhileTheFirstNameServerIsSilent(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Network.SetLookupTime(5 * time.Second)
		for seed := range uint64(2) { // a new tag, and one that has moved
			want := testfarm.PutImage(m.T, m.Farm, 4780+seed, testfarm.Web, "1", mib)
			if got, err := enginePull(m.T.Context(), m.Agent, testfarm.Web); err != nil || got != want.Digest.String() {
				m.T.Errorf("pull = %s, %v; want %s", got, err, want.Digest)
			}
			time.Sleep(10 * time.Minute) // connections and tokens expire
		}
	})
}

// Podman does not leave a mirror that has served the manifest (P16).
func TestALayerAtAnInternalAddressIsLeftToTheClient(t *testing.T) {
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

		get := func(n *testfarm.Node, repo string, login ...string) testfarm.Reply {
			repo = other.Name + "/" + repo
			n.Request(t.Context(), http.MethodGet, repo+"/manifests/1", append(login, testfarm.AcceptAll...)...)
			return n.Request(t.Context(), http.MethodGet, repo+"/blobs/"+i.Layers[0].Digest.String(), login...)
		}
		for _, n := range f.Nodes {
			private := get(n, testfarm.SecretRepo, "Authorization", testfarm.BasicAuth("alice:a-pass"))
			for _, r := range []testfarm.Reply{get(n, testfarm.Web), private} {
				if r.Status != http.StatusTemporaryRedirect || r.Took > maxDetour {
					t.Fatalf("GET of the layer at %s = %d %s after %v; want 307", n.Name(), r.Status, r.Body, r.Took)
				}
				layer, err := f.Client(n.Host).Get(r.Header.Get("Location"))
				testfarm.NoError(t, err)
				if _ = layer.Body.Close(); layer.ContentLength != i.Layers[0].Size {
					t.Errorf("GET there = %s with %d bytes; want the layer", layer.Status, layer.ContentLength)
				}
			}
			if r := get(n, testfarm.SecretRepo); r.Status != http.StatusUnauthorized {
				t.Errorf("GET of the private layer without a login at %s = %d; want 401", n.Name(), r.Status)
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

// P6.
func TestAClientCertificateOpensOnlySharedRepositories(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		ca, err := certs.New()
		testfarm.NoError(t, err)
		f := testfarm.New(t, hub.Config{})
		other := f.AddUpstream("registry.example", func(c *hub.Config) {
			c.AuthOff, c.TLS.ClientAuth, c.TLS.ClientCAs = true, tls.RequireAndVerifyClientCert, ca.Roots()
		})
		file := writeClientCertificate(t, ca)
		shared, err := auth.ParsePattern(testfarm.Web)
		testfarm.NoError(t, err)
		f.Start(testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			other.Mirror(c)
			u := c.Mirror.Upstreams[other.Name]
			u.Client.CertFile, u.Client.KeyFile, u.Shared = file, file, []auth.Pattern{shared}
			c.Mirror.Upstreams[other.Name] = u
		}})
		i := testfarm.RandomImage(t, 4795, "amd64")
		testfarm.NoError(t, errors.Join(i.AddTo(other, testfarm.Web, "1"), i.AddTo(other, testfarm.SecretRepo, "1")))
		testfarm.WarmAll(t, f, other.Name+"/"+testfarm.SecretRepo+":1", testfarm.Hour)
		for _, n := range f.Nodes {
			wantImage(t, n, other.Name+"/"+testfarm.Web, i)
			wantNoImage(t, n, other.Name+"/"+testfarm.SecretRepo)
			wantNoImage(t, n, other.Name+"/"+testfarm.SecretRepo, "Authorization", testfarm.BasicAuth("any:body"))
		}
	})
}

// P16.
func TestAReloadReadsTheHostsCAs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		bundle := filepath.Join(t.TempDir(), "ca-certificates.crt")
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Mirror.HostCAFile, c.Mirror.Upstreams[oci.DockerHub] = bundle, mirror.DefaultUpstream(oci.DockerHub)
		}})
		n, i := f.Nodes[0], testfarm.PutImage(t, f, 4798, testfarm.Web, "1", 3000)
		for range 2 { // the upstream counts as unreachable
			wantNoImage(t, n, testfarm.Web)
		}
		wantAlarm(t, f, "docker.io", "certificate signed by unknown authority", "ca_file")

		testfarm.NoError(t, os.Symlink(f.HubCAFile(), bundle))
		n.Reload()
		time.Sleep(maxDetour)
		wantImage(t, n, testfarm.Web, i)
	})
}

func TestANewCAOfTheHostNeedsNoReload(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		bundle := filepath.Join(t.TempDir(), "ca-certificates.crt")
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Mirror.HostCAFile, c.Mirror.Upstreams[oci.DockerHub] = bundle, mirror.DefaultUpstream(oci.DockerHub)
		}})
		i := testfarm.PutImage(t, f, 4799, testfarm.Web, "1", 3000)
		testfarm.NoError(t, os.Symlink(f.HubCAFile(), bundle))
		wantImage(t, f.Nodes[0], testfarm.Web, i)
	})
}
