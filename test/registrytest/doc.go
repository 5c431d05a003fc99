// Package registrytest runs the Registry API handlers without a node. For pull tests, start with NewHandler and Memory,
// which serves content from memory. For push tests, start with NewPusher and Hosted, which uses a real blob store.
package registrytest
