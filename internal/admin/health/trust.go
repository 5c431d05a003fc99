package health

import (
	"fmt"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// trust returns the CA and the revocations of the node that collected the status, or nil if it has no farm yet.
func (s *assessment) trust() *adminapi.FarmTrust {
	for n := range s.statuses() {
		if n.ID == s.Self && n.Trust.CA != "" {
			return &adminapi.FarmTrust{CA: n.Trust.CA, Revoked: n.Trust.Revoked, RevokedTokens: n.Trust.RevokedTokens}
		}
	}
	return nil
}

// checkTrust adds a notice for each member that lacks a revocation. That does not degrade the farm, because revocations
// arrive within seconds.
func (s *assessment) checkTrust() {
	if s.Trust == nil {
		return
	}
	revocations := len(s.Trust.Revoked) + len(s.Trust.RevokedTokens)
	for n := range s.statuses() {
		if known := len(n.Trust.Revoked) + len(n.Trust.RevokedTokens); known < revocations {
			s.notify(adminapi.WarnTrust, n.ID,
				fmt.Sprintf("the node has received only %d of %d revocations so far", known, revocations))
		}
	}
}

// checkPlacement adds a notice if a server could be scheduled on any Kubernetes node, which would expose the server
// token to a compromised node.
func (s *assessment) checkPlacement() {
	for n := range s.statuses() {
		if n.OnAnyNode {
			s.notify(adminapi.WarnPlacement, "",
				"servers may run on any node, so anyone with root access to a node can take over the farm")
			return
		}
	}
}
