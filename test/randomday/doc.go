// Package randomday simulates random days in the life of a farm of three servers and nine agents, in virtual time, and
// checks the promises P1 Once, P2 Verified, P3 Available, P5 Durable and P7 Same answer (see test/PROMISES.md). It
// consists of tests only.
//
// A day is a series of episodes. In each, hosts pull, push and pin while a few faults are injected. Then the faults are
// cleared and the farm has to recover. In the last episode one server is down or degraded, and all other hosts must
// work. A seed fixes the node IDs, the load and the faults, but not the Go scheduler or the nodes' own random choices,
// so a failure may need several runs to reproduce:
//
//	go test ./test/randomday -seed 17 -episodes 6 -count 10
package randomday
