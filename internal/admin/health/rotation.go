package health

import (
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// maxRotationAge is how long a token rotation may stay open before it degrades the farm.
const maxRotationAge = 24 * time.Hour

// rotation returns the open token rotation, or nil. If hosts have different successor tokens, it describes the rotation
// of the collecting node, or else that of a server.
func (s *assessment) rotation() *adminapi.FarmRotation {
	var leading *adminapi.NodeStatus
	for n := range s.statuses() {
		if n.Trust.Rotation == nil {
			continue
		}
		if leading == nil || n.ID == s.Self || (n.Trust.Server && !leading.Trust.Server && leading.ID != s.Self) {
			leading = n
		}
	}
	if leading == nil {
		return nil
	}

	r := &adminapi.FarmRotation{CA: leading.Trust.CA, Opened: leading.Trust.Rotation.Opened}
	for _, m := range s.Members {
		if m.Node == nil || m.Node.Trust.CA != r.CA {
			r.Unswitched = append(r.Unswitched, m.Label())
			continue
		}

		own := m.Node.Trust.Rotation
		if own == nil { // the rotation has already finished on this host
			continue
		}
		if !own.HasCertificate {
			r.Unswitched = append(r.Unswitched, m.Label())
		}
		if own.Opened.Before(r.Opened) {
			r.Opened = own.Opened
		}
	}

	slices.Sort(r.Unswitched)
	return r
}

// checkRotation adds a notice while a token rotation is open. It becomes a warning if the rotation appears to have been
// forgotten, because the previous tokens remain valid.
func (s *assessment) checkRotation() {
	if s.Trust == nil || s.Trust.Rotation == nil {
		return
	}
	r := s.Trust.Rotation

	text := "a token rotation is open, so the old tokens are still valid; "
	advice := ""
	if len(r.Unswitched) == 0 {
		text += "all hosts have switched"
		advice = "run `p2pctl token finish` on a server"
	} else {
		text += "these hosts are unreachable or have not switched: " + strings.Join(r.Unswitched, ", ")
	}

	if s.CollectedAt.Sub(r.Opened) > maxRotationAge {
		s.warn(adminapi.WarnRotation, "", text)
	} else {
		s.notify(adminapi.WarnRotation, "", text)
	}
	w := &s.Warnings[len(s.Warnings)-1]
	w.Since = r.Opened
	w.Advice = advice
}
