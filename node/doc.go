// Package node assembles a Pullonce node. Open builds a Node from a Config, and Node.Run starts and stops its
// components in dependency order. All other logic is in the components' own packages. Start reading with:
//
//	node.go        Open builds the cache from the bottom up, then attaches the features
//	run.go         Run starts the components and documents the shutdown order
//
// The cache:
//
//	trust.go       node identity, role, and switching farms
//	farm.go        gossip and connections to peers; directory.go updates the ring
//	blobs.go       the store, the tracker, transfers and the mirror
//	drain.go       taking the node out of service
//	registry.go    the server for container engines; registrytls.go has its certificate
//
// The features, each added by one attach function:
//
//	catalog.go     state replicated between servers
//	hosted.go      the private registry: pushed content, its replicas and its users
//	faststart.go   unpacked layers
//	rollout.go     deployments: pins and warm images
//	admin.go       the admin API and the metrics; admin_*.go and ready.go handle their requests
//
// A Node runs once. Its methods are safe for concurrent use.
package node
