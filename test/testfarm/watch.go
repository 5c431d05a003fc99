package testfarm

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

func (n *Node) status() (adminapi.NodeStatus, error) {
	n.farm.t.Helper()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(n.farm.t.Context()), statusTimeout)
	defer cancel()
	return n.Admin().Node(ctx, statusTimeout)
}

// MustStatus returns the node's status, and fails the test on an error.
func (n *Node) MustStatus() adminapi.NodeStatus {
	n.farm.t.Helper()
	s, err := n.status()
	if err != nil {
		n.farm.t.Fatalf("fetching status from %s: %v", n.ID(), err)
	}
	return s
}

// Metric returns the value of a metric, summed over all labels. It fails the test when the node has no such metric.
func (n *Node) Metric(name string) float64 {
	n.farm.t.Helper()
	client := n.Client()
	q, err := http.NewRequestWithContext(n.farm.t.Context(), http.MethodGet, "http://"+n.Config.AdminListen+"/metrics",
		nil)
	if err != nil {
		n.farm.t.Fatal(err)
	}
	r, err := client.Do(q)
	if err != nil {
		n.farm.t.Fatalf("fetching metrics from %s: %v", n.ID(), err)
	}
	defer func() { _ = r.Body.Close() }()

	sum := 0.0
	found := false
	for lines := bufio.NewScanner(r.Body); lines.Scan(); {
		rest, ok := strings.CutPrefix(lines.Text(), name)
		if !ok || !strings.HasPrefix(rest, " ") && !strings.HasPrefix(rest, "{") {
			continue
		}
		v, err := strconv.ParseFloat(rest[strings.LastIndexByte(rest, ' ')+1:], 64)
		if err != nil {
			n.farm.t.Fatalf("parsing metric %s from %s: %v", name, n.ID(), err)
		}
		sum += v
		found = true
	}

	if !found {
		n.farm.t.Fatalf("node %s has no metric %s", n.ID(), name)
	}
	return sum
}

// Sum returns the sum of a metric over all nodes.
func (f *Farm) Sum(name string) float64 {
	f.t.Helper()
	sum := 0.0
	for _, n := range f.Nodes {
		sum += n.Metric(name)
	}
	return sum
}

// view returns the ring that all nodes are expected to converge on.
func (f *Farm) view() *ring.View {
	members := make([]member.Member, 0, len(f.Nodes))
	for _, n := range f.Nodes {
		members = append(members, member.Member{ID: n.ID(), Zone: n.Config.Zone, Egress: true, Server: n.IsServer()})
	}
	return ring.NewBuilder(f.Nodes[0].Config.Partitions).Update(members)
}

// Owner returns the node that owns a blob.
func (f *Farm) Owner(d oci.Digest) *Node { return f.byID(f.view().Owner(d)) }

// Successor returns the node that takes over a blob when its owner fails.
func (f *Farm) Successor(d oci.Digest) *Node {
	view := f.view()
	return f.byID(view.OwnerWithout(d, view.Owner(d)))
}

// OwnerOfRepository returns the node that a repository's name hashes to on the ring. It may be an agent.
func (f *Farm) OwnerOfRepository(repo oci.Repository) *Node {
	return f.byID(f.view().OwnerOf(repo.String()))
}

// ServerOfRepository returns the server that handles tag, manifest and list requests for a repository.
func (f *Farm) ServerOfRepository(repo oci.Repository) *Node {
	if owner := f.OwnerOfRepository(repo); owner.IsServer() {
		return owner
	}
	isServer := func(id string) bool { return f.byID(id).IsServer() }
	return f.byID(f.view().OwnerAmong(isServer, repo.String()))
}

// LastOwner returns the last node in a blob's failover order.
func (f *Farm) LastOwner(d oci.Digest) *Node {
	view := f.view()
	lost := []string{}
	for len(lost) < len(f.Nodes)-1 {
		lost = append(lost, view.OwnerWithout(d, lost...))
	}
	return f.byID(view.OwnerWithout(d, lost...))
}

func (f *Farm) byID(id string) *Node {
	f.t.Helper()
	for _, n := range f.Nodes {
		if n.ID() == id {
			return n
		}
	}
	f.t.Fatalf("farm has no node with ID %q", id)
	return nil
}

// awaitTimeout is how long await polls, in virtual time. A test that needs to wait longer must sleep first.
const awaitTimeout = 3 * time.Minute

const statusTimeout = 30 * time.Second

// Eventually waits until ok returns true, and fails the test when that takes more than three minutes.
func (f *Farm) Eventually(what string, ok func() bool) {
	f.t.Helper()
	f.await(what, func() error {
		if !ok() {
			return errors.New("condition not met")
		}
		return nil
	})
}

// await polls until check returns nil. It polls less often as time passes, to save CPU time.
func (f *Farm) await(what string, check func() error) {
	f.t.Helper()
	start := time.Now()
	for err := check(); err != nil; err = check() {
		if time.Since(start) > awaitTimeout {
			f.t.Fatalf("timed out after %v waiting for %s: %v", awaitTimeout, what, err)
		}
		time.Sleep(min(5*time.Millisecond+time.Since(start)/4, time.Second))
	}
}

// AwaitReady waits until the node's /readyz endpoint returns 200.
func (f *Farm) AwaitReady(n *Node) {
	f.t.Helper()
	f.await(n.Name()+" to be ready", func() error {
		r, err := n.Client().Get("http://" + n.Config.AdminListen + "/readyz")
		if err != nil {
			return err
		}
		defer func() { _ = r.Body.Close() }()
		if reason, _ := io.ReadAll(r.Body); r.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s", r.Status, reason)
		}
		return nil
	})
}

// Settle waits until all of f.Nodes agree on the ring and the running nodes see each other as alive.
func (f *Farm) Settle() {
	f.t.Helper()
	f.await("all nodes to agree on the ring", func() error {
		for _, n := range f.Nodes {
			want, _ := f.Nodes[0].Ring()
			if hash, members := n.Ring(); hash != want || members != len(f.Nodes) {
				return fmt.Errorf("%s has ring hash %x with %d members; want %x with %d",
					n.Name(), hash, members, want, len(f.Nodes))
			}
		}

		running := slices.DeleteFunc(slices.Clone(f.Nodes), func(n *Node) bool { return !n.isRunning() })
		for _, n := range running {
			if err := n.seesAlive(running); err != nil {
				return err
			}
		}
		return nil
	})
}

func (n *Node) seesAlive(nodes []*Node) error {
	list, err := n.Admin().Members(n.farm.t.Context(), statusTimeout)
	if err != nil {
		return err
	}

	isAlive := make(map[string]bool, len(list.Members))
	for _, m := range list.Members {
		isAlive[m.ID] = m.Alive()
	}

	for _, other := range nodes {
		if !isAlive[other.ID()] {
			return fmt.Errorf("%s does not list %s as alive", n.Name(), other.Name())
		}
	}
	return nil
}
