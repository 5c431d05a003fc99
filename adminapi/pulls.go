package adminapi

import "github.com/pullonce/pullonce/pulls"

// PullList is the answer of GET /v1/pulls. The parameters id and image select pulls, and node names another member. Pulls have
// their layers only with id.
type PullList struct {
	Document
	Node  string           `json:"node"`
	Pulls List[pulls.Pull] `json:"pulls"` // the latest first
}
