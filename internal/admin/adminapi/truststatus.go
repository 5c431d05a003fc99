package adminapi

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// TrustStatus is the trust state of the farm as one node knows it.
type TrustStatus struct {
	Document
	Self string `json:"self"` // id of the node
	NodeTrust
}

// NodeRevocation says what the revocation of a node has undone, and what the operator should look at.
type NodeRevocation struct {
	TrustStatus
	Tokens     List[string]      `json:"tokens"`      // ids of join tokens that were deleted, because the node knew them
	Invited    List[InvitedNode] `json:"invited"`     // other nodes that have joined with these tokens, the earliest first
	WasTrusted bool              `json:"was_trusted"` // the node had the right to vote
	WasVoter   bool              `json:"was_voter"`   // the node's disk has the key of the farm's CA
	Unlisted   bool              `json:"unlisted"`    // the list of revocations is full: the node is a member until the CA is replaced
	Missed     int               `json:"missed"`      // members that could not be reached; they learn of it by gossip
}

// InvitedNode is a node that has joined with a token.
type InvitedNode struct {
	ID     string    `json:"id"`
	Joined time.Time `json:"joined"`
}

// CALists has the lists of CAs with which the CA of a farm is replaced, one for each step.
type CALists struct {
	Document
	Lists List[pki.CAList] `json:"lists"`
}

// FarmCA holds the certificates of the farm's CA, for clients that must trust the farm's registries.
type FarmCA struct {
	Document
	PEM string `json:"pem"` // one or more certificates
}

// TokenInfo describes a join token without its secret.
type TokenInfo struct {
	ID      string    `json:"id"`
	Created time.Time `json:"created"`
	Expires time.Time `json:"expires"`
	Uses    int       `json:"uses"`    // number of nodes that can join with it
	Used    int       `json:"used"`    // number of nodes that have joined with it
	Trusted bool      `json:"trusted"` // these nodes become trusted
}

// TokenList lists the valid join tokens of a farm.
type TokenList struct {
	Document
	Tokens List[TokenInfo] `json:"tokens"`
}

// NewToken is a join token with its secret, which only the answer to its creation contains. Formatting and logging a
// NewToken hides the secret.
type NewToken struct {
	Document
	Token string `json:"token"`
	TokenInfo
}

// String implements fmt.Stringer without the secret.
func (t NewToken) String() string { return fmt.Sprintf("token %s (hidden)", t.ID) }

// GoString implements fmt.GoStringer without the secret.
func (t NewToken) GoString() string { return t.String() }

// LogValue implements slog.LogValuer without the secret.
func (t NewToken) LogValue() slog.Value { return slog.StringValue(t.String()) }

// Invitation is what another node needs to join a farm. Logs do not show the secret of its token. Token is "" when the
// farm has no join tokens.
type Invitation struct {
	Join string `json:"join"` // gossip address of the node that founded the farm; "" when it does not run yet
	// RootKey is the path of the file with the farm's root key on the host of that node; "" when there is none.
	RootKey string `json:"root_key"`
	NewToken
}
