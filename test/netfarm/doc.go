// Package netfarm runs a farm of hosts on one machine. Each host is a network namespace with one address in
// 10.77.0.0/24. A bridge in a further namespace connects the hosts, and each network link can be slowed down or cut.
// The hosts run real programs: nodes, container engines and the stand-in for Docker Hub.
//
// A program on a host cannot reach the machine's own network, so many farms can run at the same time with the same
// addresses. When a program is killed before it has closed its farm, the next call of New removes that farm.
//
// The package needs root and iproute2; see Missing. A Farm and its hosts may be used by many goroutines at once.
package netfarm
