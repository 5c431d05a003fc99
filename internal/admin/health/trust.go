package health

import (
	"fmt"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// trust returns the farm's CA and revocations as seen by the node that collected the status. It returns nil if that
// node has no farm yet.
func (s *assessment) trust() *adminapi.FarmTrust {
	for n := range s.statuses() {
		if n.ID == s.Self && n.Trust.CA != "" {
			return &adminapi.FarmTrust{
				CA:            n.Trust.CA,
				Revoked:       n.Trust.Revoked,
				RevokedTokens: n.Trust.RevokedTokens,
				Rotation:      s.rotation(),
			}
		}
	}
	return nil
}

// checkTrust adds a notice for each member that has not received all revocations. This does not degrade the farm,
// because revocations propagate within seconds.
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

// checkPlacement adds a notice if a server can be scheduled on any Kubernetes node. In that case, any compromised node
// could obtain the server token.
func (s *assessment) checkPlacement() {
	for n := range s.statuses() {
		if n.UnrestrictedPlacement {
			s.notify(adminapi.WarnPlacement, "",
				"servers may run on any node, so anyone with root access to a node can take over the farm")
			return
		}
	}
}
