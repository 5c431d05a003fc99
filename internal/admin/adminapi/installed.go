package adminapi

import "syscall"

// The directories of an installed node. Only root can create them.
const (
	RunDir   = "/run/p2pd"
	StateDir = "/var/lib/p2pd"
)

// InstalledUsers returns the IDs of the users who own RunDir and StateDir, for Client.TrustedUsers.
func InstalledUsers() (uids []int) {
	for _, dir := range []string{RunDir, StateDir} {
		var info syscall.Stat_t
		if syscall.Stat(dir, &info) == nil {
			uids = append(uids, int(info.Uid))
		}
	}
	return uids
}
