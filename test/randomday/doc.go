// Package randomday plays random days in the life of a farm of three servers and nine agents, in virtual time, and checks the
// promises P1, P2, P3, P5 and P7 throughout. It consists of tests only.
//
// A day is a series of episodes. In each, hosts pull, push and pin while up to two faults strike. Then the faults end and the
// farm has to recover. A seed fixes the node IDs, the load and the faults, but not the Go scheduler or the nodes' own random
// choices, so a failure may need several runs to show again:
//
//	go test ./test/randomday -run 'Day/seed=17$' -seeds 17 -episodes 6 -promises all -count 10
package randomday
