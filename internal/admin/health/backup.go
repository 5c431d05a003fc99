package health

import "github.com/pullonce/pullonce/internal/admin/adminapi"

// newerBackup returns the status with the later backup, because a server's replica may be out of date. If both have
// seen the same backup, it prefers a status that reports a problem. Either may be nil.
func newerBackup(a, b *adminapi.Backup) *adminapi.Backup {
	switch {
	case a == nil:
		return b
	case b == nil, a.Last.After(b.Last):
		return a
	case b.Last.After(a.Last):
		return b
	}
	return &adminapi.Backup{Last: a.Last, Overdue: a.Overdue || b.Overdue, Needed: a.Needed || b.Needed}
}

func (s *assessment) checkBackup() {
	if s.Hosted == nil || s.Hosted.Backup == nil {
		return
	}

	switch b := s.Hosted.Backup; {
	case b.Overdue && b.Last.IsZero():
		s.warn(adminapi.WarnBackup, "", "the backup is overdue: backup.dir is set, but no backup has succeeded")
	case b.Overdue:
		s.warn(adminapi.WarnBackup, "",
			"the backup is overdue: the last one succeeded at "+b.Last.UTC().Format("2006-01-02 15:04 MST"))
	case b.Needed:
		s.notify(adminapi.WarnBackup, "", "the farm has hosted images, but has never been backed up")
		s.Warnings[len(s.Warnings)-1].Advice = "set backup.dir on a server, or run `p2pctl backup DIR`"
	}
}
