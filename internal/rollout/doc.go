// Package rollout pins tags and fills the caches and engines of hosts before a deployment. It also lists, blocks,
// imports and removes images for operators.
//
// The catalog stores the plan: all pins, warm-up jobs and blocks. An Operator changes the plan, and the Service of
// every node follows it, so a host that joins late or comes back needs no command. Only servers change the plan or send
// it to other nodes. ADR 21 explains how all hosts switch at the same moment.
//
// A warm-up job tells some hosts to fetch an image and keep it cached for a time. A keep rule makes the leader maintain
// such a job indefinitely, at the current digest of a name. A hold is a temporary pin during a deployment.
//
// A Service consists of the following parts. Each owns its state, and uses only parts further down the list.
//
//   - scheduler (slots.go) decides when this host's engine pulls an image.
//   - client (calls.go) calls members, including this node.
//   - server (server.go) handles those calls. wire.go converts and validates their messages.
//   - leader (leader.go) applies changes to the catalog.
//   - keepRuleSet (keepwarm.go) knows the images that stay warm indefinitely.
//   - cache (cache.go) lists and removes the images on this node's disk.
//   - Dispatcher (dispatcher.go) exchanges reports and orders with p2pengine.
//   - Warmer (warmer.go, task.go, attestations.go) fetches the images of the plan and protects them from eviction.
//   - Pins (pins.go) applies pins and blocks to the requests of clients. The mirror uses it.
//   - follower (follower.go) holds this node's copy of the plan (plan.go).
//
// The Operator's commands start in operator.go, with one more file for each group of commands.
//
// Package mirror fetches the content, and package hosted changes hosted names. A Service and an Operator are safe for
// concurrent use.
package rollout
