package audit

import "time"

// An Action is a kind of change. Its values are stored, and appear in the admin API.
type Action string

// Changes to images.
const (
	Push   Action = "push"
	Import Action = "import"
	Retag  Action = "retag"
	Delete Action = "delete" // by a registry client
	Remove Action = "remove" // by p2pctl image rm
	Expire Action = "expire" // by a retention rule

	Undelete Action = "undelete" // by p2pctl image restore
	Erase    Action = "erase"
	Displace Action = "displace" // a server gave up a deleted image to make room
)

// Changes to deployments.
const (
	Warm     Action = "warm"
	Rollback Action = "rollback"
	Pin      Action = "pin"
	Unpin    Action = "unpin"
	Keep     Action = "keep"
	Unkeep   Action = "unkeep"
	Block    Action = "block"
	Unblock  Action = "unblock"
)

// Changes to access.
const (
	AddUser        Action = "user-add"
	SetPassword    Action = "user-passwd"
	SetExpiry      Action = "user-expire"
	RemoveUser     Action = "user-remove"
	SetPermissions Action = "permissions"
)

// Changes to the farm.
const (
	CreateToken    Action = "token-create"
	RevokeToken    Action = "token-revoke"
	RotateTokens   Action = "token-rotate"
	FinishRotation Action = "token-finish"
	RevokeNode     Action = "node-revoke"
	RemoveNode     Action = "node-remove"
	ForgetNode     Action = "node-forget" // the host left, or was absent for too long
	Backup         Action = "backup"
	Restore        Action = "restore"
)

// MaxAge is how long the farm keeps an event.
const MaxAge = 90 * 24 * time.Hour

// A Class is a group of actions whose events share a size limit. Events displace only older events of their own class,
// so a user who may only push or deploy cannot erase the record of a deletion or of a change to access.
type Class struct {
	Name     string // part of the stored keys
	MaxBytes int
}

var (
	pushes      = Class{"push", 32 << 20}
	expiries    = Class{"expire", 16 << 20} // a flood of pushes causes a flood of these
	deployments = Class{"deploy", 16 << 20}
	deletions   = Class{"delete", 8 << 20}
	operations  = Class{"admin", 8 << 20}
)

// Classes returns all classes.
func Classes() []Class { return []Class{pushes, expiries, deployments, deletions, operations} }

// Class returns the class of a. Actions that only operators can perform need not be listed.
func (a Action) Class() Class {
	switch a {
	case Push, Import, Retag, ForgetNode: // agents can cause the last by joining and leaving
		return pushes
	case Expire, Displace:
		return expiries
	case Warm, Rollback, Pin, Unpin, Keep, Unkeep:
		return deployments
	case Delete:
		return deletions
	default:
		return operations
	}
}
