package access

import (
	"encoding/json"
	"fmt"
	"time"
)

// An Account is the value of a user's setting. The zero Account accepts no password.
type Account struct {
	Hash    string    `json:"hash"`
	Expires time.Time `json:"expires,omitzero"`
	// Old is the previous password, if it was kept when the password changed.
	Old OldPassword `json:"old,omitzero"`
}

// An OldPassword remains valid for a limited time after a password change.
type OldPassword struct {
	Hash     string    `json:"hash"`
	Replaced time.Time `json:"replaced"`
	Until    time.Time `json:"until"`
}

// ParseAccount decodes a value that Encode returned. An empty value yields the zero Account.
func ParseAccount(value []byte) (a Account, _ error) {
	if len(value) == 0 || value[0] != '{' {
		return Account{Hash: string(value)}, nil
	}
	if err := json.Unmarshal(value, &a); err != nil {
		return Account{}, fmt.Errorf("decode an account: %w", err)
	}
	return a, nil
}

// Encode returns the bare hash if that is all that a contains, and JSON otherwise. A release that cannot enforce an
// expiry therefore rejects the account's password (ADR 61).
func (a Account) Encode() ([]byte, error) {
	if a.Expires.IsZero() && a.Old.Hash == "" {
		return []byte(a.Hash), nil
	}
	return json.Marshal(a)
}

// WithPassword returns a copy of a with a new password hash. The current password stays valid for keepOld, and any
// earlier password ends. An unchanged hash changes nothing, so that an import can be repeated.
func (a Account) WithPassword(hash string, keepOld time.Duration, now time.Time) Account {
	if hash == a.Hash {
		return a
	}

	next := Account{Hash: hash, Expires: a.Expires}
	if keepOld > 0 && a.Hash != "" {
		next.Old = OldPassword{Hash: a.Hash, Replaced: now.UTC(), Until: now.Add(keepOld).UTC()}
	}
	return next
}

// hasOldPassword reports whether the previous password is valid at the given time.
func (a Account) hasOldPassword(now time.Time) bool { return now.Before(a.Old.Until) }

// hashes returns the hashes of the passwords that are correct at the given time, the current one first.
func (a Account) hashes(now time.Time) []string {
	if a.hasOldPassword(now) {
		return []string{a.Hash, a.Old.Hash}
	}
	return []string{a.Hash}
}

// end returns when the password with the given hash stops granting access, or the zero time if it never does.
func (a Account) end(hash string) time.Time {
	outlivesOld := a.Expires.IsZero() || a.Expires.After(a.Old.Until)
	if hash != a.Hash && outlivesOld {
		return a.Old.Until
	}
	return a.Expires
}
