package record

import (
	"cmp"
	"time"
)

// maxRelayDelay is how much younger a response can appear after a server has relayed it.
const maxRelayDelay = time.Second

// reinstatedStamp is the stamp of a Reinstated entry. It lets any other entry take precedence.
const reinstatedStamp = 1

// withStamp returns e with another stamp. All changes of a stamp use it, because only the stamp distinguishes a
// Reinstated entry in the store and on other nodes.
func (e Entry) withStamp(stamp int64) Entry {
	e.stamp = stamp
	switch {
	case e.kind == Found && stamp == reinstatedStamp:
		e.kind = Reinstated
	case e.kind == Reinstated && stamp != reinstatedStamp:
		e.kind = Found
	}
	return e
}

// Compare orders entries from oldest to newest by their stamps (ADR 46), or by age if either has no stamp. A rejection
// wins a tie between stamps, because failing a pull is safer than serving withdrawn content.
func (e Entry) Compare(other Entry) int {
	switch {
	case e.stamp == 0 || other.stamp == 0:
	case e.stamp != other.stamp:
		return cmp.Compare(e.stamp, other.stamp)
	case e.IsGone() && !other.IsGone():
		return 1
	case other.IsGone() && !e.IsGone():
		return -1
	}
	return e.at.Compare(other.at)
}

// outdates reports whether e is newer than old. A later response from the upstream outdates an entry with any stamp, so
// that a wrong clock cannot prevent updates.
func (e Entry) outdates(old Entry) bool {
	isLaterResponse := !e.expired && e.at.Sub(old.at) > maxRelayDelay
	return isLaterResponse || e.Compare(old) > 0
}

// isSameRecord reports whether e and other are copies of one server's record.
func (e Entry) isSameRecord(other Entry) bool {
	return e.stamp != 0 && e.stamp == other.stamp && e.AgreesWith(other)
}

// StampTime returns e's stamp as a time, or its local time if it has no stamp.
func (e Entry) StampTime() time.Time {
	if e.stamp == 0 {
		return e.at
	}
	return time.Unix(0, e.stamp)
}

// stampAfter returns e with a stamp that lets it replace old on all servers. Agents never create or raise stamps.
func (c *Cache) stampAfter(e, old Entry) Entry {
	if !c.cfg.Server {
		return e
	}

	lowest := old.stamp
	if !e.AgreesWith(old) {
		lowest++
	}
	return e.withStamp(max(e.StampTime().UnixNano(), lowest))
}

// withPlausibleAge expires e and estimates its age if its local time is in the future, because the clock was set back.
func (c *Cache) withPlausibleAge(e Entry) Entry {
	now := time.Now()
	if !e.at.After(now) {
		return e
	}

	started := now.Add(-now.Sub(c.started)) // by the current wall clock
	switch {
	case e.IsGone():
		e.at = started
	case e.stamp != 0: // too old to be fresh on any node that receives it
		e.at = started.Add(-MaxTTL)
	default: // older than the servers' entries
		e.at = started.Add(-2 * MaxTTL)
	}
	return e.expire()
}
