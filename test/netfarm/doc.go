// Package netfarm runs a farm of hosts on one machine. Each host is a network namespace with one address in
// 10.77.0.0/24. A bridge in a separate namespace connects the hosts, and each network link can be throttled or
// disconnected. The hosts run real programs: nodes, container engines and the mock registry. Start with New, which
// creates a Farm, then see Farm.AddHost and Host.StartNode.
//
// Hosts are isolated from the machine's own network, so many farms can use the same addresses concurrently. If a
// process is killed before it closes its farm, the next call to New removes the farm.
//
// The package needs root and iproute2; see CheckPrerequisites. A Farm and its hosts are safe for concurrent
// use.
package netfarm
