package node

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
)

// checkUndo returns an *adminapi.UndoError if restoring backup would undo changes that users have made in a later
// version of its catalog.
func (n *Node) checkUndo(backup, later catalog.View) error {
	changes := changedKeys(settingsOf(backup), settingsOf(later))

	paths := slices.Concat(backup.Repositories("", math.MaxInt), later.Repositories("", math.MaxInt))
	slices.Sort(paths)
	for _, path := range slices.Compact(paths) {
		repo, isImport := oci.ImportedAt(path)
		if !isImport {
			repo = oci.Repository{Upstream: n.cfg.Hosted.Prefix, Path: path}
		}

		tags := changedKeys(tagsOf(backup, path), tagsOf(later, path))
		for _, tag := range tags {
			changes = append(changes, fmt.Sprintf("tag %s:%s", repo, tag))
		}
		if len(tags) == 0 && !maps.Equal(manifestsOf(backup, path), manifestsOf(later, path)) {
			changes = append(changes, "untagged images in "+repo.String())
		}
	}

	if len(changes) == 0 {
		return nil
	}
	return &adminapi.UndoError{Changes: changes}
}

// changedKeys returns the sorted keys whose values differ between a and b. The values must not be empty.
func changedKeys(a, b map[string]string) []string {
	all := maps.Clone(a)
	maps.Copy(all, b)
	return slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(key string) bool { return a[key] == b[key] })
}

// settingsOf maps a description of each pin and each setting that operators control to its value.
func settingsOf(v catalog.View) map[string]string {
	all := map[string]string{}
	for keys, label := range map[string]string{
		access.PermissionsKey: "access rules",
		access.UserKeys:       "user ",
		state.BlockKeys:       "block ",
		state.KeepKeys:        "keep rule ",
	} {
		for s := range v.Settings(keys, "") {
			all[label+strings.TrimPrefix(s.Key, keys)] = string(s.Value)
		}
	}

	for pin := range v.Pins() {
		if pin.Until.IsZero() || pin.Until.After(time.Now()) {
			all["pin "+pin.Name] = fmt.Sprint(pin.Digest, pin.Until.Unix())
		}
	}
	return all
}

func tagsOf(v catalog.View, path string) map[string]string {
	digests := map[string]string{}
	for _, tag := range v.Tags(path, "", math.MaxInt) {
		digests[tag.Name] = tag.Digest.String()
	}
	return digests
}

func manifestsOf(v catalog.View, path string) map[oci.Digest]bool {
	digests := map[oci.Digest]bool{}
	for m := range v.Manifests(path) {
		digests[m.Descriptor.Digest] = true
	}
	return digests
}
