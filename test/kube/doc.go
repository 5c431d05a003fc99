// Package kube tests the Helm chart in a real Kubernetes cluster. The control plane and the nodes run on netfarm hosts.
//
// The cluster has no pod network, and kube-proxy runs during only one test step. The API server therefore listens
// directly on its Service address. The test itself answers DNS queries for headless Services and for Docker Hub. Run
// the tests with `make test-system`.
package kube
