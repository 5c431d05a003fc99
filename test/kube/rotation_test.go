//go:build system

package kube_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// The guide's rotation replaces the tokens while clients push, pull and deploy. No request fails, and no pin or block
// lapses (P7). Afterwards, the farm rejects the old tokens (P12).
func TestChartRotatesTokensInService(t *testing.T) {
	systemtest.OnlyLong(t, "the farm tests of package trust cover the rotation")
	l := lifecycle{cluster: newCluster(t, hub.Config{Users: map[string]string{hubUser.Username: hubUser.Password}})}
	workload := newWorkloads(t)
	must(t, workload(0).AddTo(l.hub, "library/pause", "1"))

	nodes := []string{"n1", "n2", "n3"}
	for _, name := range nodes {
		l.addNode(t, name)
	}
	l.publishPullonce(t)
	l.prepareInstall(t)
	l.run(t, l.installCommand(t, `--set 'servers.replicas=3,p2pengine.enabled=true,`+
		`config.upstreams.docker\.io.tag_ttl=1s'`)...)
	l.awaitPods(t, agents, len(nodes))

	pinned := workload(1, 4096)
	blocked := workload(2, 4096)
	must(t, pinned.AddTo(l.hub, "team/app", "1"))
	must(t, blocked.AddTo(l.hub, "team/bad", "1"))
	l.changePin(t, "pin team/app:1")
	l.changePin(t, "image block --reason test team/bad@"+blocked.Digest.String())
	must(t, workload(3, 4096).AddTo(l.hub, "team/app", "1"))

	versions := []*images.Image{workload(4, 4096), workload(5, 4096)}
	for i, version := range versions {
		must(t, version.AddTo(l.hub, "team/web", fmt.Sprint(i)))
	}

	clients := map[string]func(int) error{
		"deploy": func(i int) error { return l.deployFromRunningServer(t.Context(), versions[i%2]) },
	}
	for _, name := range nodes {
		clients["pull on "+name] = func(int) error { return l.checkPinAndBlock(t.Context(), name, pinned) }
	}
	clients["push"] = l.pusher(t, nodes)

	oldTokens := map[string]string{}
	for _, role := range []string{"server", "agent"} {
		oldTokens[role] = l.token(t, role)
	}

	page := docpage.ReadSection(t, "../../docs/kubernetes.md", "Move to production")
	script := func(text string) []string {
		commands := strings.ReplaceAll(page.Take(text), " packaging/helm/pullonce", " '"+absPath(t, chart)+"'")
		return []string{"bash", "-eo", "pipefail", "-c", commands}
	}
	systemtest.WhileRepeating(t, clients, func() {
		create := script("token rotate")
		l.run(t, create...)
		if _, err := l.try(t.Context(), create...); err == nil {
			t.Error("repeating the first step succeeded; want it to keep the stored tokens")
		}

		l.run(t, script("serverSecret=pullonce-rotation")...)
		finish := script("token finish")
		if _, err := l.try(t.Context(), finish...); !strings.Contains(fmt.Sprint(err), "have not switched") {
			t.Fatalf("token finish before the agents have switched = %v; want an error that lists them", err)
		}

		l.run(t, script("patch secret")...)
		eventually(t, "the rotation is finished", func(ctx context.Context) error {
			_, err := l.try(ctx, finish...)
			return err
		})
		l.run(t, script("delete secret pullonce-rotation")...)
	})

	l.awaitPods(t, servers, 3)
	for role, token := range oldTokens {
		l.awaitRejection(t, "old-"+role, token)
	}
}

// token returns the content of a role's Secret.
func (l lifecycle) token(t *testing.T, role string) string {
	t.Helper()
	return l.run(t, "kubectl", "get", "secret", "pullonce-"+role+"-token",
		"-o", "go-template={{.data.token | base64decode}}")
}

// checkPinAndBlock checks that a node's agent resolves team/app:1 to pinned, and withholds team/bad:1.
func (l lifecycle) checkPinAndBlock(ctx context.Context, node string, pinned *images.Image) error {
	get := func(repository string) (status int, digest string, _ error) {
		url := "http://127.0.0.1:5000/v2/" + repository + "/manifests/1"
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return 0, "", err
		}
		request.Header.Set("Accept", pinned.MediaType)

		response, err := l.nodes[node].Client().Do(request)
		if err != nil {
			return 0, "", err
		}
		return response.StatusCode, response.Header.Get("Docker-Content-Digest"), response.Body.Close()
	}

	if status, digest, err := get("team/app"); digest != pinned.Digest.String() {
		return errors.Join(err, fmt.Errorf("pinned tag = %d, %q; want %s", status, digest, pinned.Digest))
	}
	if status, _, err := get("team/bad"); status != http.StatusForbidden {
		return errors.Join(err, fmt.Errorf("blocked tag = %d; want 403", status))
	}
	return nil
}

// pusher returns a client that pushes a new image with crane through each node in turn, and pulls it through the next.
func (l lifecycle) pusher(t *testing.T, nodes []string) func(int) error {
	t.Helper()
	crane := tool(t, "crane/crane")
	const image = "127.0.0.1:5000/farm.internal/team/pushed:"
	const build = `date +%N >content && tar -cf layer.tar content && "$1" append -f layer.tar -t "$2"`
	return func(i int) error {
		name := fmt.Sprint(image, i)
		_, err := l.nodes[nodes[i%len(nodes)]].Run(t.Context(),
			netfarm.Spec{Args: []string{"sh", "-c", build, "sh", crane, name}})
		if err != nil {
			return err
		}

		_, err = l.nodes[nodes[(i+1)%len(nodes)]].Run(t.Context(),
			netfarm.Spec{Args: []string{crane, "pull", name, "pulled.tar"}})
		return err
	}
}

// deployFromRunningServer preloads an image into containerd and pins it. It uses another server if Kubernetes has
// replaced the first one in the meantime. Exit code 3 means that a host was restarting.
func (l lifecycle) deployFromRunningServer(ctx context.Context, image *images.Image) error {
	// instance identifies the pod while it is ready, and is "" otherwise.
	instance := func(name string) string {
		var p pod
		if err := l.get(ctx, podsPath+"/"+name, &p); err != nil || !p.ready() {
			return ""
		}
		return p.Status.ContainerStatuses[0].ContainerID
	}

	for _, name := range []string{"pullonce-server-0", "pullonce-server-2"} { // replaced last and first
		before := instance(name)
		if before == "" {
			continue
		}

		_, err := l.try(ctx, "sh", "-c", "kubectl exec "+name+" -- p2pctl warm team/web:stable@"+image.Digest.String()+
			" --engine --pin --hosts role=agent --timeout 2m >&2 || [ $? = 3 ]")
		if err == nil || instance(name) == before {
			return err
		}
	}
	return errors.New("two servers were unavailable; want them to restart one at a time")
}

// awaitRejection starts a node with the given token on a new host, and waits until a server has rejected it.
func (l lifecycle) awaitRejection(t *testing.T, name, token string) {
	t.Helper()
	host, err := l.farm.AddHost(t.Context(), name, netfarm.NetworkLink{})
	must(t, err)
	node, err := host.StartNode(t.Context(), netfarm.NodeSpec{
		Program: systemtest.Program(t, "./cmd/p2pd"),
		Seeds:   []*netfarm.Host{l.nodes["n1"].Host},
		Token:   strings.TrimSpace(token),
		Env:     []string{"P2PD_JOIN=" + l.nodes["n1"].Addr().String() + ":5956"},
	})
	must(t, err)

	eventually(t, "a server rejects "+name, func(context.Context) error {
		if log := node.Log(); !strings.Contains(log, "another farm") {
			return errors.New("the node has logged no rejection:\n" + log)
		}
		return nil
	})

	hosts := l.run(t, "kubectl", "exec", "pullonce-server-0", "--", "p2pctl", "node", "ls", "-o", "json")
	isListed := func(h *netfarm.Host) bool { return strings.Contains(hosts, h.Addr().String()+":") }
	if !isListed(l.nodes["n1"].Host) || isListed(host) {
		t.Errorf("hosts of the farm:\n%s\nwant n1, and none at %s", hosts, host.Addr())
	}
}
