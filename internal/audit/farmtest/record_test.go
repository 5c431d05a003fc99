package farmtest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	adminToken = "0123456789abcdef"
	app        = "farm.internal/team/app"
)

const collectInterval = 10 * time.Minute

// A recorder runs a farm, and collects the events that its servers must have.
type recorder struct {
	*testfarm.Farm
	t    *testing.T
	want []string // patterns for the results of line, oldest first
}

func start(t *testing.T, servers, agents int) *recorder {
	t.Helper()
	tokenFile := filepath.Join(t.TempDir(), "admin.token")
	testfarm.NoError(t, os.WriteFile(tokenFile, []byte(adminToken), 0o600))

	rule := hosted.DefaultRule()
	rule.Match, _ = auth.ParsePattern("ci/*")
	rule.KeepTags = 1
	rule.KeepPulledWithin = 0

	f := testfarm.Start(t, testfarm.Options{Servers: servers, Agents: agents, Change: func(_ int, c *node.Config) {
		testfarm.WithRegistryTLS(c)
		c.AdminListen = "127.0.0.1:5080"
		c.AdminTokenFile = tokenFile
		c.Hosted.CollectInterval = collectInterval
		c.Hosted.Retention = []hosted.Rule{rule}
	}})
	return &recorder{Farm: f, t: t}
}

// line returns "ACTOR|ACTION|TARGET|IMAGES|REASON".
func line(e audit.Event) string {
	fields := []string{e.Actor.String(), string(e.Action), e.Target, strings.Join(oci.Strings(e.Images), " "), e.Reason}
	return strings.Join(fields, "|")
}

// expect adds the next event. An asterisk in format matches any text within one field.
func (r *recorder) expect(format string, args ...any) {
	r.want = append(r.want, fmt.Sprintf(format, args...))
	time.Sleep(time.Millisecond) // events with the same time have no order
}

func (r *recorder) events(n *testfarm.Node, q adminapi.EventQuery) adminapi.EventList {
	r.t.Helper()
	list, err := n.Admin().Events(r.t.Context(), q)
	testfarm.NoError(r.t, err)
	return list
}

// check verifies that each of the servers has exactly the expected events.
func (r *recorder) check(servers ...*testfarm.Node) {
	r.t.Helper()
	time.Sleep(3 * time.Second) // a follower that is behind would ask the leader
	for _, n := range servers {
		r.Eventually("a quorum", func() bool { return !r.events(n, adminapi.EventQuery{}).Stale })
		var got []string
		for _, e := range slices.Backward(r.events(n, adminapi.EventQuery{}).Events) {
			got = append(got, line(e))
		}

		if !slices.EqualFunc(got, r.want, func(got, want string) bool {
			pattern := strings.ReplaceAll(regexp.QuoteMeta(want), `\*`, `[^|]*`)
			return regexp.MustCompile("^" + pattern + "$").MatchString(got)
		}) {
			r.t.Fatalf("events on %s:\n%s\nwant:\n%s", n.Name(), strings.Join(got, "\n"), strings.Join(r.want, "\n"))
		}
	}
}

func (r *recorder) run(c *adminclient.Client, command imageapi.Command, q imageapi.Request, images ...string) {
	r.t.Helper()
	q.Images = images
	testfarm.WithQuorum(r.t, r.Farm, func(ctx context.Context) (adminapi.ImageResult, error) {
		return c.RunImageCommand(ctx, command, q)
	})
}

// overHTTP sends a request to n's admin listener, and returns the status and the body.
func (r *recorder) overHTTP(n *testfarm.Node, token, method, path, body string) (int, string) {
	r.t.Helper()
	q, err := http.NewRequestWithContext(r.t.Context(), method, "http://127.0.0.1:5080"+path, strings.NewReader(body))
	testfarm.NoError(r.t, err)
	if token != "" {
		q.Header.Set("Authorization", "Bearer "+token)
	}
	q.Header.Set("Content-Type", "application/json")

	response, err := r.Client(n.Host).Do(q)
	testfarm.NoError(r.t, err)
	defer response.Body.Close()
	var text bytes.Buffer
	_, err = text.ReadFrom(response.Body)
	testfarm.NoError(r.t, err)
	return response.StatusCode, text.String()
}

func (r *recorder) deployer(n *testfarm.Node) *adminclient.Client {
	r.t.Helper()
	ca, err := n.Admin().FarmCA(r.t.Context(), 0)
	testfarm.NoError(r.t, err)
	c, err := adminclient.NewForDeployer("https://"+testfarm.RegistryOverTLS(n), []byte(ca.PEM),
		adminclient.Credentials{User: "ci", Password: "secret"})
	testfarm.NoError(r.t, err)
	c.Dial = r.Outside.DialContext
	return c
}

func TestEachChangeHasOneEventOnEveryServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		r := start(t, 3, 1)
		leader := r.Nodes[0].Leader()
		follower := r.Others(leader)[0]
		testfarm.PutImage(t, r.Farm, 1, testfarm.Web, "stable", 2048)

		for i, n := range []*testfarm.Node{leader, follower} {
			r.changeImages(n, uint64(10*i))
			r.changeDeployments(n)
		}
		r.changeAccess(follower)
		r.changeFarm(follower)
		r.check(r.Servers()...)

		r.Kill(leader)
		r.run(follower.Admin(), imageapi.SetPin, imageapi.Request{}, testfarm.WebStable)
		r.expect("* on %s|pin||docker.io/team/web:stable@sha256:*|", follower.Name())
		leader.Start()
		r.check(r.Servers()...)

		var backup bytes.Buffer
		_, err := follower.Admin().BackUpCatalog(t.Context(), &backup)
		testfarm.NoError(t, err)
		inBackup := len(r.want)
		r.expect("* on %s|backup|the catalog||", follower.Name())
		r.check(r.Servers()...)

		testfarm.RestoreCatalog(t, r.Farm, adminapi.Restore{Backup: &backup, Force: true})
		r.want = r.want[:inBackup]
		r.expect("* on node-0|restore|the catalog||source: backup")
		r.check(r.Servers()...)
	})
}

// changeImages changes hosted, imported and cached images through the registry API and the socket of server n.
func (r *recorder) changeImages(n *testfarm.Node, seed uint64) {
	t := r.t
	h := testfarm.HostedAt(t, n, "team/app")
	client, operator := "anonymous on "+n.Name(), "* on "+n.Name()

	v1 := h.PushSmallImage(seed+1, "v1")
	r.expect("%s|push||%s:v1@%s|", client, app, v1.Digest)
	v2 := h.At(r.Agents()[0]).PushSmallImage(seed+2, "v2")
	r.expect("anonymous on node-*|push||%s:v2@%s|", app, v2.Digest)
	r.run(n.Admin(), imageapi.Retag, imageapi.Request{}, app+":stable@"+v1.Digest.String())
	r.expect("%s|retag||%s:stable@%s|", operator, app, v1.Digest)

	h.Want(http.StatusAccepted, http.MethodDelete, "/manifests/v1", nil)
	r.expect("%s|delete||%s:v1@%s|only the tag", client, app, v1.Digest)
	h.Want(http.StatusNotFound, http.MethodDelete, "/manifests/v1", nil)
	h.Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+v1.Digest.String(), nil)
	r.expect("%s|delete||%s:stable@%s|", client, app, v1.Digest)
	blob := h.Blob([]byte("unused")).Digest
	h.Want(http.StatusAccepted, http.MethodDelete, "/blobs/"+blob.String(), nil)
	r.expect("%s|delete||%s@%s|a blob", client, app, blob)
	r.run(n.Admin(), imageapi.Remove, imageapi.Request{}, app+":v2")
	r.expect("%s|remove||%s:v2@%s|", operator, app, v2.Digest)

	builds := testfarm.HostedAt(t, n, fmt.Sprintf("ci/build%d", seed))
	old := builds.PushSmallImage(seed+3, "1")
	r.expect("%s|push||%s:1@%s|", client, builds.Name, old.Digest)
	builds.PushSmallImage(seed+4, "2")
	r.expect("%s|push||%s:2@*|", client, builds.Name)
	for _, dryRun := range []bool{true, false} {
		_, err := n.Admin().CollectGarbage(t.Context(), dryRun)
		testfarm.NoError(t, err)
	}
	r.expect("%s|expire||%s:1@%s|rule {match: ci/*, tags: *, keep_tags: 1}", operator, builds.Name, old.Digest)

	imported := testfarm.RandomImage(t, seed+5, "amd64")
	for _, name := range []string{"docker.io/vendor/tool:1", app + ":imported", app + "@" + imported.Digest.String()} {
		archive := testfarm.LayoutOf(t, imported, name).Tar(t)
		_, err := n.Admin().ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(archive))
		testfarm.NoError(t, err)
		r.expect("%s|import||%s*|", operator, name)
		r.run(n.Admin(), imageapi.Remove, imageapi.Request{}, name)
		r.expect("%s|remove||%s*|", operator, name)
	}

	testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"))
	r.run(n.Admin(), imageapi.Remove, imageapi.Request{}, testfarm.WebStable)
	r.expect("%s|remove||docker.io/team/web:stable@sha256:*|", operator)
}

func (r *recorder) changeDeployments(n *testfarm.Node) {
	r.pinAndKeep(n.Admin(), "* on "+n.Name())

	d := testfarm.Sum256([]byte("bad"))
	r.run(n.Admin(), imageapi.SetBlock, imageapi.Request{Reason: "CVE-1"}, "team/web:bad@"+d.String())
	r.expect("* on %s|block|%s|docker.io/team/web:bad@%[2]s|CVE-1", n.Name(), d)

	status, body := r.overHTTP(n, adminToken, http.MethodPost, "/v1/images/unblock", `{"images":["`+d.String()+`"]}`)
	if status != http.StatusOK {
		r.t.Fatalf("unblock with the admin token = %d %s; want 200", status, body)
	}
	r.expect("admin token on %s|unblock|%s|docker.io/team/web:bad@%[2]s|", n.Name(), d)
}

func (r *recorder) pinAndKeep(c *adminclient.Client, actor string) {
	const image = "docker.io/" + testfarm.WebStable
	r.run(c, imageapi.SetPin, imageapi.Request{TTLSeconds: testfarm.Hour}, image)
	r.expect("%s|pin||%s@sha256:*|until *", actor, image)
	r.run(c, imageapi.Unpin, imageapi.Request{}, image)
	r.expect("%s|unpin||%s@sha256:*|", actor, image)
	r.run(c, imageapi.SetKeep, imageapi.Request{}, image)
	r.expect("%s|keep||%s@sha256:*|", actor, image)
	r.run(c, imageapi.Unkeep, imageapi.Request{}, image)
	r.expect("%s|unkeep||%s|", actor, image)
}

// changeAccess changes the users, and uses an account for the registry and the deploy API.
func (r *recorder) changeAccess(n *testfarm.Node) {
	t := r.t
	image := testfarm.HostedAt(t, n, "team/app").PushSmallImage(30, "v3")
	r.expect("anonymous on %s|push||%s:v3@%s|", n.Name(), app, image.Digest)

	testfarm.SetUser(t, r.Farm, n, "ci", "first")
	r.expect("* on %s|user-add|ci||", n.Name())
	testfarm.SetUser(t, r.Farm, n, "ci", "secret")
	r.expect("* on %s|user-passwd|ci||", n.Name())
	testfarm.SetPermissions(t, r.Farm, "rules: [{match: docker.io/team/*, who: ci, allow: deploy}, "+
		"{match: farm.internal/team/*, who: ci, allow: [read, write, delete]}]")
	r.expect("* on node-0|permissions|the access rules||")

	agent := testfarm.HostedAt(t, r.Agents()[0], "team/app")
	login := []string{"Authorization", testfarm.BasicAuth("ci:secret"), "Content-Type", image.MediaType}
	agent.Want(http.StatusCreated, http.MethodPut, "/manifests/v4", bytes.NewReader(image.Raw), login...)
	r.expect("ci|push||%s:v4@%s|", app, image.Digest)
	agent.Want(http.StatusUnauthorized, http.MethodDelete, "/manifests/v4", nil,
		"Authorization", testfarm.BasicAuth("ci:first"))
	agent.Want(http.StatusAccepted, http.MethodDelete, "/manifests/v4", nil, login...)
	r.expect("ci|delete||%s:v4@%s|only the tag", app, image.Digest)
	r.pinAndKeep(r.deployer(n), "ci")

	testfarm.SetPermissions(t, r.Farm, "rules: []")
	r.expect("* on node-0|permissions|the access rules||")
	_, err := n.Admin().RemoveUser(t.Context(), "ci")
	testfarm.NoError(t, err)
	r.expect("* on %s|user-remove|ci||", n.Name())
}

func (r *recorder) changeFarm(n *testfarm.Node) {
	t := r.t
	operator := "* on " + n.Name()
	tokens, err := n.Admin().RotateTokens(t.Context())
	testfarm.NoError(t, err)
	r.expect("%s|token-rotate|CA %s||", operator, tokens.CA)
	server, err := n.Admin().CreateToken(t.Context(), true, 0)
	testfarm.NoError(t, err)
	r.expect("%s|token-create|the server token||", operator)

	agent := r.Agents()[0]
	id := agent.ID()
	r.Kill(agent)
	r.Remove(agent)
	_, err = n.Admin().RemoveNode(t.Context(), id)
	testfarm.NoError(t, err)
	r.expect("%s|node-remove|%s (%s)||", operator, agent.Name(), id)
	r.revoke(n, id)

	raw, _ := json.Marshal(r.events(n, adminapi.EventQuery{}))
	for _, secret := range []string{"$2a$", "secret", server.Token, tokens.ServerToken, tokens.AgentToken} {
		if strings.Contains(string(raw), secret) {
			t.Errorf("the events contain %q", secret)
		}
	}
}

// revoke creates a token, and revokes it and the given node.
func (r *recorder) revoke(n *testfarm.Node, id string) {
	token, err := n.Admin().CreateToken(r.t.Context(), false, 0)
	testfarm.NoError(r.t, err)
	r.expect("* on %s|token-create|%s||", n.Name(), token.ID)
	_, err = n.Admin().RevokeToken(r.t.Context(), token.ID)
	testfarm.NoError(r.t, err)
	r.expect("* on %s|token-revoke|%s||", n.Name(), token.ID)
	_, err = n.Admin().RevokeNode(r.t.Context(), id, true)
	testfarm.NoError(r.t, err)
	r.expect("* on %s|node-revoke|*%s*||", n.Name(), id)
}

func TestScheduledRetentionIsRecorded(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		r := start(t, 1, 0)
		builds := testfarm.HostedAt(t, r.Nodes[0], "ci/build")
		old := builds.PushSmallImage(1, "1")
		r.expect("*|push||%s:1@%s|", builds.Name, old.Digest)
		builds.PushSmallImage(2, "2")
		r.expect("*|push||%s:2@*|", builds.Name)

		time.Sleep(3 * collectInterval)
		r.expect("p2pd on node-0|expire||%s:1@%s|rule {match: ci/*, tags: *, keep_tags: 1}", builds.Name, old.Digest)
		r.check(r.Nodes[0])
	})
}

// The manifests of such an import can be pulled by digest.
func TestInterruptedImportIsRecorded(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		r := start(t, 2, 0)
		n := r.Nodes[0]
		first, second := testfarm.RandomImage(t, 1, "amd64"), testfarm.RandomImage(t, 2, "amd64")
		layout := testfarm.LayoutOf(t, first, "")
		maps.Copy(layout, testfarm.LayoutOf(t, second, ""))
		archive := layout.WithIndex(t, testfarm.NamedAs(first, app+":1"), testfarm.NamedAs(second, app+":2")).Tar(t)
		r.Nodes[1].Host.SetNetworkLink(simnet.NetworkLink{Delay: 50 * time.Millisecond}) // slows each write

		ctx, cancel := context.WithCancel(t.Context())
		go func() {
			defer cancel()
			h, path := testfarm.HostedAt(t, n, "team/app"), "/manifests/"+first.Digest.String()
			for t.Context().Err() == nil && h.Do(http.MethodHead, path, nil).Status != http.StatusOK {
				time.Sleep(5 * time.Millisecond)
			}
		}()
		_, err := n.Admin().ImportImages(ctx, imageapi.Import{}, bytes.NewReader(archive))
		if !errors.Is(err, context.Canceled) {
			t.Errorf("ImportImages() = %v; want it to be interrupted", err)
		}

		r.expect("* on node-0|import||%s:1@%s %[1]s:2@%[3]s|*", app, first.Digest, second.Digest)
		r.check(r.Servers()...)
	})
}

// A follower learns of a commit only with the next heartbeat, which can take more than a second.
func TestFollowerDeletesAndListsWithoutWaitingForItsReplica(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		r := start(t, 2, 0)
		follower := r.Others(r.Nodes[0].Leader())[0]
		h := testfarm.HostedAt(t, follower, "team/app")
		digest := h.PushSmallImage(1, "v1").Digest.String()

		began := time.Now()
		h.Want(http.StatusAccepted, http.MethodDelete, "/manifests/v1", nil)
		for _, name := range []string{app, app + ":v1", digest, digest[:15], digest[7:19]} {
			if list := r.events(follower, adminapi.EventQuery{Image: name}); len(list.Events) != 2 || list.Stale {
				t.Errorf("events of %s = %+v; want the push and the deletion", name, list)
			}
		}
		if list := r.events(follower, adminapi.EventQuery{Image: app + ":latest"}); len(list.Events) > 0 {
			t.Errorf("events of another tag = %+v; want none", list)
		}
		testfarm.WantWithin(t, "deleting and listing", time.Since(began), 500*time.Millisecond)
	})
}

func TestChangesWithoutQuorumAreRecordedLater(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		r := start(t, 3, 0)
		n := r.Nodes[0]
		r.Kill(r.Nodes[1], r.Nodes[2])
		time.Sleep(10 * time.Second)

		r.revoke(n, strings.Repeat("a", len(n.ID()))) // a node that is no longer listed
		if list := r.events(n, adminapi.EventQuery{}); !list.Stale {
			t.Errorf("Events() without a quorum = %+v; want it to be marked as stale", list)
		}

		r.Kill(n)
		for _, server := range r.Servers() {
			server.Start()
		}
		r.Eventually("the events to be stored", func() bool {
			return len(r.events(r.Nodes[1], adminapi.EventQuery{}).Events) >= len(r.want)
		})
		r.check(r.Servers()...)
	})
}

func TestEventsDoNotMakeCatalogWorthRestoring(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		r := start(t, 1, 1)
		n := r.Nodes[0]
		testfarm.PutImage(t, r.Farm, 1, testfarm.Web, "stable", 2048)
		_, err := n.Admin().CreateToken(t.Context(), false, 0)
		testfarm.NoError(t, err)
		r.expect("* on node-0|token-create|*||")
		r.run(n.Admin(), imageapi.SetKeep, imageapi.Request{}, testfarm.WebStable)
		r.expect("* on node-0|keep||*|")
		r.check(n)

		// This fails with ErrHasQuorum if the catalog is marked as written.
		_, err = n.Admin().RestoreCatalog(t.Context(), adminapi.Restore{Empty: true})
		testfarm.NoError(t, err)
	})
}

func TestOnlyOperatorsOnServersReadEvents(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		r := start(t, 1, 1)
		n := r.Nodes[0]
		image := testfarm.HostedAt(t, n, "team/app").PushSmallImage(1, "v1")
		testfarm.HostedAt(t, n, "rival/app").PushSmallImage(1, "v1")
		r.run(n.Admin(), imageapi.Remove, imageapi.Request{}, app+":v1")
		testfarm.SetUser(t, r.Farm, n, "ci", "secret")
		testfarm.SetPermissions(t, r.Farm, "rules: [{match: farm.internal/team/*, who: ci, allow: [read, deploy]}]")

		if status, body := r.overHTTP(n, "", http.MethodGet, "/v1/audit", ""); status != http.StatusUnauthorized {
			t.Errorf("GET /v1/audit without a token = %d %s; want 401", status, body)
		}
		if _, body := r.overHTTP(n, adminToken, http.MethodGet, "/v1/audit", ""); !strings.Contains(body, "rival") {
			t.Errorf("GET /v1/audit with the admin token = %s; want all events", body)
		}
		for _, query := range []string{"usr=ci", "since=yesterday", "limit=0", "image=sha256:12", "image=A"} {
			status, body := r.overHTTP(n, adminToken, http.MethodGet, "/v1/audit?"+query, "")
			if status != http.StatusBadRequest {
				t.Errorf("GET /v1/audit?%s = %d %s; want 400", query, status, body)
			}
		}
		for name, c := range map[string]*adminclient.Client{"agent": r.Agents()[0].Admin(), "deployer": r.deployer(n)} {
			if list, err := c.Events(t.Context(), adminapi.EventQuery{}); err == nil {
				t.Errorf("Events() as %s = %+v; want an error", name, list)
			}
		}

		history := func(c *adminclient.Client, name string) ([]imageapi.Push, error) {
			result, err := c.RunImageCommand(t.Context(), imageapi.History, imageapi.Request{Images: []string{name}})
			return result.History, err
		}
		digest := image.Digest.String()
		for _, name := range []string{app + ":v1", app + "@" + digest, digest[:15], digest[7:19]} {
			if h, err := history(n.Admin(), name); len(h) != 1 || !strings.HasSuffix(h[0].RemovedBy, " on node-0") {
				t.Errorf("history of %s = %+v, %v; want one push, removed by the operator", name, h, err)
			}
		}
		for _, name := range []string{app + ":v1", app + "@" + digest} {
			if h, err := history(r.deployer(n), name); len(h) != 1 || !h[0].Removed || h[0].RemovedBy != "" {
				t.Errorf("deployer's history of %s = %+v, %v; want one removed push without the remover", name, h, err)
			}
		}
		if h, err := history(r.deployer(n), digest); err == nil {
			t.Errorf("deployer's history of a digest in any repository = %+v; want an error", h)
		}
	})
}

// The leader stops while it replicates the removal of many tags, so the next leader gets the request again.
func TestRetriedRemovalHasOneEvent(t *testing.T) {
	for name, after := range map[string]time.Duration{
		"partly applied": 510 * time.Millisecond,
		"fully applied":  590 * time.Millisecond,
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) { interruptRemoval(t, after) })
		})
	}
}

// interruptRemoval removes an image, and kills the leader after the given time.
func interruptRemoval(t *testing.T, after time.Duration) {
	const tags = 200 // Raft replicates 256 entries at a time, and each tag needs two
	f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
		c.Catalog.Heartbeat = 500 * time.Millisecond // the election must end before the last retry
		c.Catalog.Lease = c.Catalog.Heartbeat
	}})
	leader := f.Nodes[0].Leader()
	n := f.Others(leader)[0]
	h := testfarm.HostedAt(t, leader, "team/app")
	image := h.PushSmallImage(1, "0")
	path := "/manifests/" + image.Digest.String()
	var all []string
	for i := range tags {
		all = append(all, fmt.Sprint("tag=", i))
	}
	for query := range slices.Chunk(all, 50) {
		h.Want(http.StatusCreated, http.MethodPut, path+"?"+strings.Join(query, "&"), bytes.NewReader(image.Raw),
			"Content-Type", image.MediaType)
	}
	for _, other := range f.Others(leader) {
		f.Network.SetPath(leader.Host, other.Host, simnet.Path{Rate: 200_000})
	}

	removed := make(chan error, 1)
	go func() {
		q := imageapi.Request{Images: []string{app + "@" + image.Digest.String()}}
		_, err := n.Admin().RunImageCommand(t.Context(), imageapi.Remove, q)
		removed <- err
	}()
	time.Sleep(after)
	f.Kill(leader)
	testfarm.NoError(t, <-removed)

	h.At(n).Want(http.StatusNotFound, http.MethodHead, path, nil)
	list, err := n.Admin().Events(t.Context(), adminapi.EventQuery{})
	testfarm.NoError(t, err)
	var names []int
	for _, e := range list.Events {
		if e.Action == audit.Remove {
			names = append(names, len(e.Images))
		}
	}
	if !slices.Equal(names, []int{tags}) {
		t.Errorf("number of names in each removal = %v; want [%d]", names, tags)
	}
}
