// Package rollout pins tags and preloads images into caches and container engines before a deployment. It also lists,
// blocks, imports and removes images for operators.
//
// The catalog stores the plan, which consists of all pins, warm-up jobs and blocks. An [Operator] changes the plan, and
// the [Service] on each node applies it, so new and returning hosts catch up automatically. Only servers change or
// distribute the plan. ADR 21 explains how all hosts switch digests simultaneously.
//
// A warm-up job tells selected hosts to fetch an image and keep it cached for a given time. A keep rule makes the
// leader maintain such a job indefinitely, tracking a name's current digest. A hold is a temporary pin during a
// deployment, which is recorded as an audit event (deployments.go).
//
// Start with operator.go for the commands, and with [Service.Run] for the background work. A Service has the following
// components. Each owns its state and depends only on components listed after it.
//
//   - scheduler (slots.go) decides when this host's engine pulls an image.
//   - client (calls.go) calls members, including this node.
//   - server (server.go) handles those calls. wire.go converts and validates their messages, and removals.go and
//     removallog.go catch up on the removals whose calls this node has missed.
//   - leader (leader.go) applies changes to the catalog.
//   - keepRuleSet (keepwarm.go) tracks the keep rules.
//   - cache (cache.go) lists and removes the images on this node's disk.
//   - Dispatcher (dispatcher.go) exchanges reports and orders with p2pengine.
//   - Warmer (warmer.go, task.go, space.go, builds.go, attestations.go, signatures.go) fetches the plan's images and
//     protects them from eviction.
//   - Pins (pins.go) applies pins and blocks to client requests on behalf of the mirror.
//   - follower (follower.go) holds this node's copy of the plan (plan.go).
//
// Package mirror fetches the content, and package hosted changes hosted names. Service and Operator are safe for
// concurrent use.
package rollout
