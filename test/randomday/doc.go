// Package randomday contains two randomized tests that run farms in virtual time. Their seeds do not control the Go
// scheduler or the nodes' own random choices, so a failure may take several runs to reproduce.
//
// # Random days
//
// The test in day_test.go simulates a day for a farm of three servers and nine agents. It checks the promises P1 Once,
// P2 Verified, P3 Available, P5 Durable and P7 Same answer (see test/PROMISES.md).
//
// A day is a series of episodes. In each episode, hosts pull, push and pin images while a few faults are injected. The
// faults are then cleared, and the farm must recover. In the last episode, one server is down or degraded, and all
// other hosts must keep working.
//
// The seed determines the node IDs, the load and the faults:
//
//	go test ./test/randomday -run RandomFaults -seed 17 -episodes 6 -count 10
//
// # The model test
//
// The test in model_test.go combines operators' commands with outages and changes at the registry, and compares every
// response with the oracle in oracle_test.go. Each repository has one tag, its versions share a base layer, and it
// follows a story. A failure prints the story in a form that you can shorten, run, and add to stories_test.go:
//
//	go test ./test/randomday -run StoryFlag -story 'team/app: push; warm; delete; pull; outage; pull refused'
//
// Repositories below shared/ are configured as shared. The farm has three servers, host0 to host2, and two agents,
// host3 and host4. A step without a version applies to the tag, and the default host is host3. These are the steps:
//
//	Registry  push, revert v1, delete, restore, public, private, exclusive (the farm's credentials cannot read it)
//	Commands  warm [v1], keep, unkeep, pin [v1], unpin, rollback, block v1, unblock v1, rm v1; each may end in "fails"
//	Pulls     pull [v1] [alice|bob] [host4] [index|manifest|config|base|layer] [served|refused]
//	Engines   run v1 [host4] [manifest] (an agent reports a container, under the index's or the platform's digest)
//	Farm      outage or hang (of the registry), uplink, wait (for the leader's polls), power (fails and returns)
//	Hosts     restart, drain, off, on or replace, followed by a host; the last three apply only to servers
package randomday
