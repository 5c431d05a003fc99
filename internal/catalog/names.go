package catalog

import "github.com/pullonce/pullonce/internal/catalog/state"

// Aliases for types in package state, for the convenience of callers.
type (
	Command = state.Command
	Action  = state.Action
	Result  = state.Result

	PutManifest    = state.PutManifest
	PutTag         = state.PutTag
	DeleteTag      = state.DeleteTag
	DeleteManifest = state.DeleteManifest
	AddRepoLink    = state.AddRepoLink
	RemoveRepoLink = state.RemoveRepoLink
	PutPin         = state.PutPin
	Unpin          = state.Unpin
	SetSetting     = state.SetSetting
	SwapSetting    = state.SwapSetting

	View           = state.View
	Plan           = state.Plan
	Pin            = state.Pin
	Manifest       = state.Manifest
	Tag            = state.Tag
	RepoLink       = state.RepoLink
	RepoLinkCursor = state.RepoLinkCursor
	UnusedRepoLink = state.UnusedRepoLink
	Setting        = state.Setting

	MissingError = state.MissingError
)

// Reasons why the catalog rejects a command or a backup; see package state.
var (
	ErrInUse           = state.ErrInUse
	ErrChanged         = state.ErrChanged
	ErrSnapshotInvalid = state.ErrSnapshotInvalid
)
