package adminapi

import (
	"fmt"
	"log/slog"
	"time"
)

// FarmCA holds the certificates of the farm's CA, for clients that need to trust the farm's registries.
type FarmCA struct {
	Document
	PEM string `json:"pem"` // one or more certificates
}

// NewToken describes a newly created token, including its secret. The secret is omitted when a NewToken is formatted or
// logged.
type NewToken struct {
	Document
	Token   string    `json:"token"`
	Server  bool      `json:"server"`
	ID      string    `json:"id"`               // agent token ID, needed for revocation
	Expires time.Time `json:"expires,omitzero"` // hosts cannot join with it after this time
}

// String implements fmt.Stringer. It omits the secret.
func (t NewToken) String() string { return fmt.Sprintf("token %s (hidden)", t.ID) }

// GoString implements fmt.GoStringer. It omits the secret.
func (t NewToken) GoString() string { return t.String() }

// LogValue implements slog.LogValuer. It omits the secret.
func (t NewToken) LogValue() slog.Value { return slog.StringValue(t.String()) }

// SuccessorTokens are the tokens that replace a farm's tokens in a rotation. They are omitted when the value is
// formatted or logged.
type SuccessorTokens struct {
	Document
	ServerToken string `json:"server_token"`
	AgentToken  string `json:"agent_token"` // does not expire
	CA          string `json:"ca"`          // fingerprint of the new CA
	PreviousCA  string `json:"previous_ca"` // fingerprint of the CA that it replaces
	CABundle    string `json:"ca_bundle"`   // certificates of both CAs, in PEM format
}

// String implements fmt.Stringer. It omits the tokens.
func (t SuccessorTokens) String() string { return fmt.Sprintf("tokens for CA %s (hidden)", t.CA) }

// GoString implements fmt.GoStringer. It omits the tokens.
func (t SuccessorTokens) GoString() string { return t.String() }

// LogValue implements slog.LogValuer. It omits the tokens.
func (t SuccessorTokens) LogValue() slog.Value { return slog.StringValue(t.String()) }

// FinishedRotation is the result of finishing a token rotation.
type FinishedRotation struct {
	Document
	CA string `json:"ca"` // fingerprint of the only CA that the farm now trusts
	// Unswitched lists the names of the hosts that were unreachable or had no certificate from that CA. It is empty
	// unless the request was forced.
	Unswitched        List[string] `json:"unswitched"`
	UnnotifiedMembers int          `json:"unnotified_members"` // number of switched hosts that will be notified later
}

// Revocation is the result of revoking a node or a token.
type Revocation struct {
	Document
	ID    string       `json:"id"`    // node or token ID
	Nodes List[string] `json:"nodes"` // names of the known members that are now locked out
	// UnrevokedTokenID is the ID of the agent token that the revoked node joined with, if that token is known and still
	// valid. The operator should revoke the token too, because an attacker could use it to rejoin with a new node ID.
	UnrevokedTokenID  string `json:"unrevoked_token_id"`
	UnnotifiedMembers int    `json:"unnotified_members"` // number of live members that will be notified later
}

// UserList lists the users of hosted repositories.
type UserList struct {
	Document
	Users List[string] `json:"users"` // sorted
	// Accounts describes the same users. It is present only in the response to a request for all users.
	Accounts []Account `json:"accounts,omitempty"`
}

// An Account describes a user's expiry and use.
type Account struct {
	Name    string    `json:"name"`
	Expires time.Time `json:"expires,omitzero"`
	// LastUsed is the day of the last login in UTC, such as "2026-01-31". It is absent after 30 days without a login.
	LastUsed string `json:"last_used,omitempty"`
	// OldPasswordUntil is present while the previous password is still valid.
	OldPasswordUntil time.Time `json:"old_password_until,omitzero"`
	// OldPasswordUses lists the hosts that have received the previous password since the change, most recent first.
	OldPasswordUses []PasswordUse `json:"old_password_uses,omitempty"`
}

// A PasswordUse is the last login with a password through one host.
type PasswordUse struct {
	Node string    `json:"node"` // node ID
	Host string    `json:"host"` // the host's name, or the node ID if the host has left
	Time time.Time `json:"time"` // up to 12 minutes before the last use
}

// UserOptions modify a change of passwords. A zero field has no effect.
type UserOptions struct {
	Expires time.Duration // time until the accounts expire
	KeepOld time.Duration // time for which the current passwords remain valid
}

// Permissions holds the access policy for hosted repositories.
type Permissions struct {
	Document
	Permissions string `json:"permissions"` // YAML; "" when the farm has no access control
	// UnknownUsers lists the names in the rules that have no account.
	UnknownUsers []string `json:"unknown_users,omitempty"`
}
