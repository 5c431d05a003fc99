package hosted

import (
	"encoding/json"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// restoredKeys is the key prefix of the settings that hold a restoredMark.
const restoredKeys = "restored/"

// A restoredMark records that a tag or manifest was restored. It applies until that tag or manifest is written again.
type restoredMark struct {
	Time time.Time `json:"time"`
	// Index is the log index before the deletion. Without it, a restored image would count as the newest one, and
	// retention would remove newer images instead.
	Index uint64 `json:"index"`
}

func restoredTagKey(repository, tag string) string { return restoredKeys + repository + "@:" + tag }

func restoredManifestKey(repository string, d oci.Digest) string {
	return restoredKeys + repository + "@" + d.String()
}

// markRestored returns the action that stores a restoredMark. It must follow the action that it describes.
func markRestored(key string, index uint64) catalog.SetSetting {
	raw, _ := json.Marshal(restoredMark{time.Now().UTC(), index}) //nolint:errchkjson // the time is valid
	return catalog.SetSetting{Key: key, Value: raw}
}

// applyMarks gives the repository's restored manifests and tags their original log indexes. It returns the time of each
// mark that applies, by key.
func applyMarks(
	v catalog.View, repository string, manifests []*catalog.Manifest, tags []catalog.Tag,
) map[string]time.Time {
	marks := map[string]catalog.Setting{}
	for s := range v.Settings(restoredKeys+repository+"@", "") {
		marks[s.Key] = s
	}
	if len(marks) == 0 {
		return nil
	}

	restored := map[string]time.Time{}
	original := func(key string, index uint64) uint64 {
		var mark restoredMark
		if s := marks[key]; s.Index <= index || json.Unmarshal(s.Value, &mark) != nil {
			return index
		}
		restored[key] = mark.Time
		return mark.Index
	}

	for i, t := range tags {
		tags[i].Index = original(restoredTagKey(repository, t.Name), t.Index)
	}
	for i, m := range manifests {
		manifests[i] = new(*m)
		manifests[i].Index = original(restoredManifestKey(repository, m.Descriptor.Digest), m.Index)
	}
	return restored
}

// oldMarks returns the actions that delete the marks that no longer apply.
func oldMarks(v catalog.View) (actions []catalog.Action) {
	for s := range v.Settings(restoredKeys, "") {
		repository, name, _ := strings.Cut(strings.TrimPrefix(s.Key, restoredKeys), "@")
		tag, _ := v.Tag(repository, strings.TrimPrefix(name, ":"))
		index := tag.Index
		if m, ok := v.Manifest(repository, digestInKey(s.Key)); ok {
			index = m.Index
		}

		if index == 0 || index > s.Index {
			actions = append(actions, catalog.SetSetting{Key: s.Key})
		}
	}
	return actions
}
