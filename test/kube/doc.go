// Package kube tests the Helm chart in a real Kubernetes cluster that runs on netfarm hosts. Run the tests with `make
// test-system`.
//
// The cluster has no pod network and, in most test steps, no kube-proxy. The API server therefore listens directly on
// its Service address. The test itself answers DNS queries for headless Services and for Docker Hub.
package kube
