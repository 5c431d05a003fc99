package hosted

import (
	"encoding/json"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
)

// A lastBackup is the value of state.BackupKey. It is not a bare time, which would look like a running image's record.
type lastBackup struct {
	Time time.Time `json:"time"`
}

// BackupSetting returns the catalog setting that records a successful backup at the given time.
func BackupSetting(at time.Time) catalog.Setting {
	raw, _ := json.Marshal(lastBackup{at.UTC()}) //nolint:errchkjson // an invalid time deletes the setting
	return catalog.Setting{Key: state.BackupKey, Value: raw}
}

// LastBackup returns the time of the farm's last successful backup, or the zero time if there was none.
func LastBackup(v catalog.View) time.Time {
	var last lastBackup
	_ = json.Unmarshal(v.Setting(state.BackupKey), &last) // the setting may be missing
	return last.Time
}
