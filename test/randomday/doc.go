// Package randomday contains randomized fault-injection tests. Each test simulates a day, in virtual time, for a farm
// of three servers and nine agents. It checks the promises P1 Once, P2 Verified, P3 Available, P5 Durable and P7 Same
// answer (see test/PROMISES.md).
//
// A day is a series of episodes. In each episode, hosts pull, push and pin images while a few faults are injected. The
// faults are then cleared, and the farm must recover. In the last episode, one server is down or degraded, and all
// other hosts must keep working.
//
// The seed determines the node IDs, the load and the faults. It does not control the Go scheduler or the nodes' own
// random choices, so a failure may take several runs to reproduce:
//
//	go test ./test/randomday -seed 17 -episodes 6 -count 10
package randomday
