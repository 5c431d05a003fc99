//go:build system

package kube_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"strings"
	"testing"
)

const dataLabel = "pullonce.pullonce.node-restriction.kubernetes.io/pullonce-server"

func (l lifecycle) checkServerPermissions(t *testing.T) {
	server := http.Header{
		"Impersonate-User": {"system:serviceaccount:pullonce:pullonce-server"},
		"Content-Type":     {"application/merge-patch+json"},
	}

	for patch, wantErr := range map[string]string{
		`{"metadata": {"labels": {"a": "b"}}}`: "only its own label",
		`{"metadata": {"labels": null}}`:       "only its own label",
		`{"spec": {"unschedulable": true}}`:    "may change only labels",
	} {
		_, err := l.call(t.Context(), http.MethodPatch, "/api/v1/nodes/n1?dryRun=All", patch, server)
		if err == nil || !strings.Contains(err.Error(), wantErr) {
			t.Errorf("patching n1 with %s as a server: error = %v; want %q", patch, err, wantErr)
		}
	}
}

// serverNodes waits until all servers are ready and returns a map from node name to server pod name.
func (l lifecycle) serverNodes(t *testing.T) map[string]string {
	t.Helper()
	pods := map[string]string{}
	for _, p := range l.awaitPods(t, servers, 3) {
		pods[p.Spec.NodeName] = p.Metadata.Name
	}
	return pods
}

// awaitLabels waits until dataLabel is set on exactly the nodes that run a server.
func (l lifecycle) awaitLabels(t *testing.T) {
	t.Helper()
	want := l.serverNodes(t)
	eventually(t, "the node labels match the server placement", func(ctx context.Context) error {
		var nodes struct {
			Items []struct {
				Metadata struct {
					Name   string
					Labels map[string]string
				}
			}
		}
		err := l.get(ctx, "/api/v1/nodes?labelSelector="+dataLabel, &nodes)

		got := map[string]string{}
		for _, n := range nodes.Items {
			got[n.Metadata.Name] = n.Metadata.Labels[dataLabel]
		}
		if !maps.Equal(got, want) {
			return errors.Join(err, fmt.Errorf("server labels by node = %v; want %v", got, want))
		}
		return nil
	})
}

// checkServerAffinity checks that a restarted server returns to the node with its data, even if another node is free.
// The caller must have added node n5.
func (l lifecycle) checkServerAffinity(t *testing.T) {
	l.awaitPods(t, "workload=public", nodeCount+1) // A pod on n5 shows that its startup taint has been removed.
	// Remove the taint that an earlier step added, because it would outweigh the server's node affinity.
	l.run(t, "kubectl", "taint", "node", "n1", "other-")
	before := l.serverNodes(t)

	l.run(t, "kubectl", "delete", "pod", "pullonce-server-0")
	if after := l.serverNodes(t); !maps.Equal(after, before) {
		t.Errorf("server pods by node after a restart = %v; want %v", after, before)
	}
}

// serverP2pctl is the start of a shell command that runs p2pctl in the first server pod.
const serverP2pctl = "kubectl -n pullonce exec -i pullonce-server-0 -- p2pctl "

func (l lifecycle) backUp(t *testing.T) {
	l.run(t, "sh", "-c", serverP2pctl+"catalog backup - >catalog.backup")
	l.run(t, "sh", "-c", serverP2pctl+"image export --hosted --imported >images.tar")
}

// restore restores the catalog and the pushed images from the backup. It requires a new server with no data.
func (l lifecycle) restore(t *testing.T) {
	// An agent that has not joined the new farm's catalog yet would make the import exit with code 3.
	for _, p := range l.awaitPods(t, agents, nodeCount) {
		eventually(t, "the agent has joined the catalog", func(context.Context) error {
			if c := l.agentStatus(t, p.Spec.NodeName).Catalog; c == nil || c.ID == "" {
				return fmt.Errorf("catalog of %s = %+v; want an ID", p.Spec.NodeName, c)
			}
			return nil
		})
	}

	out := l.run(t, "sh", "-c", serverP2pctl+"catalog restore - <catalog.backup")
	if !strings.Contains(out, "user builder") {
		t.Errorf("p2pctl catalog restore printed %q; want it to list user builder", out)
	}

	// The guide requires a short wait between the two commands.
	l.awaitOutput(t, serverP2pctl+"image import - --repair <images.tar", "restored farm.internal/team/pushed")
}

// backUpWithSidecar enables the backup sidecar, and reads its backup with the guide's restore command. It requires a
// single server that has the pushed image.
func (l lifecycle) backUpWithSidecar(t *testing.T) {
	l.run(t, "helm", "upgrade", "pullonce", absPath(t, chart), "--wait", "--reuse-values",
		"--set", "backup.dir=/var/lib/backup")
	l.awaitOutput(t, "kubectl logs pullonce-server-0 -c backup", "saved backup 1")

	l.runFromGuide(t, "p2pctl restore /backup", "--verify")
	if out := l.runFromGuide(t, "p2pctl restore /backup", "--list"); strings.Count(strings.TrimSpace(out), "\n") != 1 {
		t.Errorf("p2pctl restore --list printed %q; want a header and one backup", out)
	}
}
