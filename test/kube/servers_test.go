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

func (l life) checkServerRights(t *testing.T) {
	server := http.Header{
		"Impersonate-User": {"system:serviceaccount:pullonce:pullonce-server"},
		"Content-Type":     {"application/merge-patch+json"},
	}
	for patch, refusal := range map[string]string{
		`{"metadata": {"labels": {"a": "b"}}}`: "only its own label",
		`{"metadata": {"labels": null}}`:       "only its own label",
		`{"spec": {"unschedulable": true}}`:    "may change only labels",
	} {
		_, err := l.call(t.Context(), http.MethodPatch, "/api/v1/nodes/n1?dryRun=All", patch, server)
		if err == nil || !strings.Contains(err.Error(), refusal) {
			t.Errorf("a server patches n1 with %s: %v; want the refusal %q", patch, err, refusal)
		}
	}
}

// serverNodes waits until all servers are ready, and returns the name of each one's pod by its node.
func (l life) serverNodes(t *testing.T) map[string]string {
	t.Helper()
	pods := map[string]string{}
	for _, p := range l.awaitPods(t, servers, 3) {
		pods[p.Spec.NodeName] = p.Metadata.Name
	}
	return pods
}

// awaitLabels waits until only the nodes of the servers have their label.
func (l life) awaitLabels(t *testing.T) {
	t.Helper()
	want := l.serverNodes(t)
	eventually(t, "the labels have followed the servers", func(ctx context.Context) error {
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
			return errors.Join(err, fmt.Errorf("the labels are %v; want %v", got, want))
		}
		return nil
	})
}

// restartServerBesideAFreeNode needs the new node n5.
func (l life) restartServerBesideAFreeNode(t *testing.T) {
	l.awaitPods(t, "workload=public", nodeCount+1) // so n5 has lost its startup taint
	// This taint of an earlier step would count for more than the preference.
	l.run(t, "kubectl", "taint", "node", "n1", "other-")
	before := l.serverNodes(t)
	l.run(t, "kubectl", "delete", "pod", "pullonce-server-0")
	if after := l.serverNodes(t); !maps.Equal(after, before) {
		t.Errorf("the servers after a restart are %v; want %v", after, before)
	}
}

func (l life) backUp(t *testing.T) {
	l.follow(t, ">catalog.backup")
	l.follow(t, ">images.tar")
}

// restore needs a new server without data.
func (l life) restore(t *testing.T) {
	if out := l.follow(t, "<catalog.backup"); !strings.Contains(out, "user builder") {
		t.Errorf("catalog restore says %q; want the user builder", out)
	}
	if out := l.follow(t, "<images.tar"); !strings.Contains(out, "farm.internal/team/pushed") {
		t.Errorf("image import says %q; want the pushed image", out)
	}
}
