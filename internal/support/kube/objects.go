package kube

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
)

const secretKey = "token"

// Token returns the value under the key "token" of a Secret. It returns ErrNotFound if the Secret does not exist.
func (c *Client) Token(ctx context.Context, secret string) (string, error) {
	var found struct{ Data map[string][]byte }
	err := c.call(ctx, http.MethodGet, c.secretsPath()+"/"+secret, nil, &found)
	return string(found.Data[secretKey]), err
}

// CreateToken creates a Secret that holds token under the key "token". It fails if the Secret exists.
func (c *Client) CreateToken(ctx context.Context, secret, token string) error {
	return c.call(ctx, http.MethodPost, c.secretsPath(), map[string]any{
		"metadata":   map[string]string{"name": secret},
		"stringData": map[string]string{secretKey: token},
	}, nil)
}

func (c *Client) secretsPath() string { return "/api/v1/namespaces/" + c.namespace + "/secrets" }

// Endpoints returns the endpoints of a Service as ip:port. It returns an error if there are none.
func (c *Client) Endpoints(ctx context.Context, service string) ([]string, error) {
	var found struct {
		Items []struct {
			Ports     []struct{ Port int }
			Endpoints []struct{ Addresses []string }
		}
	}
	query := url.Values{"labelSelector": {"kubernetes.io/service-name=" + service}}.Encode()
	path := "/apis/discovery.k8s.io/v1/namespaces/" + c.namespace + "/endpointslices?" + query
	if err := c.call(ctx, http.MethodGet, path, nil, &found); err != nil {
		return nil, err
	}

	var all []string
	for _, slice := range found.Items {
		for _, port := range slice.Ports {
			for _, endpoint := range slice.Endpoints {
				// Kubernetes guarantees at least one address per endpoint, and only the first is meaningful.
				all = append(all, net.JoinHostPort(endpoint.Addresses[0], strconv.Itoa(port.Port)))
			}
		}
	}

	if len(all) == 0 {
		return nil, fmt.Errorf("the Service %s has no endpoints", service)
	}
	return all, nil
}

const nodesPath = "/api/v1/nodes/"

// NodeLabel returns the value of a Node's label, or "" if it is not set.
func (c *Client) NodeLabel(ctx context.Context, node, label string) (string, error) {
	var found struct {
		Metadata struct{ Labels map[string]string }
	}
	err := c.call(ctx, http.MethodGet, nodesPath+node, nil, &found)
	return found.Metadata.Labels[label], err
}

// MoveLabel sets label=value on node and removes the label from all other Nodes that have the same value.
func (c *Client) MoveLabel(ctx context.Context, node, label, value string) error {
	var found struct {
		Items []struct{ Metadata struct{ Name string } }
	}
	query := url.Values{"labelSelector": {label + "=" + value}}.Encode()
	if err := c.call(ctx, http.MethodGet, strings.TrimSuffix(nodesPath, "/")+"?"+query, nil, &found); err != nil {
		return err
	}

	path := "/metadata/labels/" + strings.ReplaceAll(label, "/", "~1") // RFC 6901
	add := []map[string]string{{"op": "add", "path": path, "value": value}}
	errs := []error{c.call(ctx, http.MethodPatch, nodesPath+node, add, nil)}

	// The "test" operation avoids removing a value that another pod has set concurrently.
	remove := []map[string]string{{"op": "test", "path": path, "value": value}, {"op": "remove", "path": path}}
	for _, other := range found.Items {
		if other.Metadata.Name != node {
			errs = append(errs, c.call(ctx, http.MethodPatch, nodesPath+other.Metadata.Name, remove, nil))
		}
	}

	return errors.Join(errs...)
}

// RemoveTaint removes all taints with the given key from a Node. It may fail if the taints are modified concurrently.
func (c *Client) RemoveTaint(ctx context.Context, node, key string) error {
	var found struct {
		Spec struct{ Taints []struct{ Key string } }
	}
	if err := c.call(ctx, http.MethodGet, nodesPath+node, nil, &found); err != nil {
		return err
	}

	var patch []map[string]string
	for i, taint := range slices.Backward(found.Spec.Taints) {
		if taint.Key != key {
			continue
		}

		// Kubernetes may be changing a new Node's taints concurrently. The "test" operation verifies that the index
		// still refers to the same taint.
		path := fmt.Sprintf("/spec/taints/%d", i)
		patch = append(patch, map[string]string{"op": "test", "path": path + "/key", "value": key})
		patch = append(patch, map[string]string{"op": "remove", "path": path})
	}

	if len(patch) == 0 {
		return nil
	}
	return c.call(ctx, http.MethodPatch, nodesPath+node, patch, nil)
}

// CheckDaemonSet returns nil if a DaemonSet has a ready pod on each of its Nodes.
func (c *Client) CheckDaemonSet(ctx context.Context, name string) error {
	var found struct {
		Status struct{ ObservedGeneration, DesiredNumberScheduled, NumberReady int }
	}
	err := c.call(ctx, http.MethodGet, "/apis/apps/v1/namespaces/"+c.namespace+"/daemonsets/"+name, nil, &found)
	if err != nil {
		return err
	}

	status := found.Status
	if status.ObservedGeneration == 0 || status.NumberReady < status.DesiredNumberScheduled {
		return fmt.Errorf("%s is ready on %d of %d nodes", name, status.NumberReady, status.DesiredNumberScheduled)
	}
	return nil
}
