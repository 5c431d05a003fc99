package state

import (
	"context"
	"slices"
	"strings"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// replacedSetting is the key of the setting that lists the IDs of replaced catalogs, one per line.
const replacedSetting = "replaced_catalogs"

// hostKeys is the key prefix for the farm's automatically maintained host list.
const hostKeys = "hosts/"

// Written reports whether a user has ever modified or restored the catalog. If not, the catalog is safe to discard.
// Changes to expendable settings, such as the list of warm images, do not count.
func (v View) Written() bool { return v.s.written }

// isByUser reports whether the action is a change made by a user (see View.Written).
func isByUser(do Action) bool {
	switch do := do.(type) {
	case recorded:
		return isByUser(do.Action)
	case Expire:
		return false
	case SetSetting:
		expendable := []string{hostKeys, RunningKeys, WarmKeys, KeepKeys}
		return !slices.ContainsFunc(expendable, func(keys string) bool { return strings.HasPrefix(do.Key, keys) })
	case SwapSetting:
		return !strings.HasPrefix(do.Key, hostKeys)
	}
	return true
}

// Replaced returns the IDs of the catalogs that this catalog or its predecessors replaced.
func (v View) Replaced() []string { return strings.Fields(string(v.Setting(replacedSetting))) }

// Attachment returns the additional farm state stored in a backup (see BackupOf).
func (v View) Attachment() []byte { return v.s.attachment }

// BackupOf returns a copy of v to use as a backup of the catalog with the given ID. The copy lists that ID as replaced,
// so that a catalog restored from it supersedes the original. attachment holds any additional farm state to back up,
// and may be nil.
func (v View) BackupOf(catalog string, attachment []byte) View {
	next := v.replacing([]string{catalog})
	next.attachment = attachment
	next.seal()
	return View{next}
}

// Replacing returns a copy of v to use as the initial content of a new catalog. The copy records the given catalog IDs
// as replaced and includes the given settings.
func (v View) Replacing(catalogs []string, settings ...Setting) View {
	next := v.replacing(catalogs)
	next.written = true
	next.attachment = nil
	for _, one := range settings {
		next.putSetting(one.Key, one.Value)
	}
	next.seal()
	return View{next}
}

// replacing returns a copy of the state that records the given catalog IDs as replaced. The caller may modify the
// copy's settings.
func (v View) replacing(catalogs []string) *state {
	next := *v.s
	next.settings = copyTree(v.s.settings)
	ids := slices.Concat(v.Replaced(), catalogs)
	slices.Sort(ids)
	next.putSetting(replacedSetting, []byte(strings.Join(slices.Compact(ids), "\n")))
	return &next
}

// Replaces reports whether the current catalog has replaced the catalog with the given ID, and is therefore responsible
// for garbage collecting its hosted blobs. It returns catalog.ErrNoQuorum if no leader responds.
func (query Reader) Replaces(ctx context.Context, old string) (bool, error) {
	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_REPLACED, Name: old}, false)
	return res.GetFound(), err
}
