package record

import (
	"cmp"
	"time"
)

// maxRelayDelay is how much younger a response can appear after a server has relayed it.
const maxRelayDelay = time.Second

// Compare orders entries from oldest to newest by their stamps (ADR 46), or by age if either has no stamp. A rejection
// wins a tie between stamps, because failing a pull is safer than serving withdrawn content.
func (e Entry) Compare(other Entry) int {
	switch {
	case e.Stamp == 0 || other.Stamp == 0:
	case e.Stamp != other.Stamp:
		return cmp.Compare(e.Stamp, other.Stamp)
	case e.Gone && !other.Gone:
		return 1
	case other.Gone && !e.Gone:
		return -1
	}
	return e.At.Compare(other.At)
}

// outdates reports whether e is newer than old. A later response from the upstream outdates an entry with any stamp, so
// that a wrong clock cannot prevent updates.
func (e Entry) outdates(old Entry) bool {
	isLaterResponse := !e.Expired && e.At.Sub(old.At) > maxRelayDelay
	return isLaterResponse || e.Compare(old) > 0
}

// isSameRecord reports whether e and other are copies of one server's record.
func (e Entry) isSameRecord(other Entry) bool {
	return e.Stamp != 0 && e.Stamp == other.Stamp && e.AgreesWith(other)
}

// StampTime returns e's stamp as a time, or its local time if it has no stamp.
func (e Entry) StampTime() time.Time {
	if e.Stamp == 0 {
		return e.At
	}
	return time.Unix(0, e.Stamp)
}

// StampAfter returns e with a stamp that lets it replace old on all servers. Agents never create or raise stamps.
func (c *Cache) StampAfter(e, old Entry) Entry {
	if !c.cfg.Server {
		return e
	}

	if !e.AgreesWith(old) {
		old.Stamp++
	}
	e.Stamp = max(e.StampTime().UnixNano(), old.Stamp)
	return e
}

// withPlausibleAge expires e and estimates its age if its local time is in the future, because the clock was set back.
func (c *Cache) withPlausibleAge(e Entry) Entry {
	now := time.Now()
	if !e.At.After(now) {
		return e
	}

	started := now.Add(-now.Sub(c.started)) // by the current wall clock
	switch {
	case e.Gone:
		e.At = started
	case e.Stamp != 0: // too old to be fresh on any node that receives it
		e.At = started.Add(-MaxTTL)
	default: // older than the servers' entries
		e.At = started.Add(-2 * MaxTTL)
	}
	e.Expired = true
	return e
}
