package search

// A source holds a search's state for one node, which may be the local node.
type source struct {
	id      string
	state   state
	isTrial bool // the latest call is a local trial

	// These flags are independent of the state field.
	stalled bool // too slow, so the search no longer relies on this node
	revived bool // already retried once because of a redirect
	starved bool // has received no upstream data since the search last made progress
}

type state int

const (
	idle     state = iota // not called yet, or may be called again
	running               // a call is in progress
	failed                // called again only if a redirect points to it
	excluded              // listed in Request.Excluded, and never called
)

func isRunning(s *source) bool  { return s.state == running }
func hasFailed(s *source) bool  { return s.state == failed }
func isUnusable(s *source) bool { return s.state == failed || s.state == excluded }
func isStalled(s *source) bool  { return s.stalled }
func isStarved(s *source) bool  { return s.starved }
func isSkipped(s *source) bool  { return isUnusable(s) || s.stalled }

// A sourceList holds one record for each node that a search has encountered.
type sourceList []*source

// get returns a node's record, creating it if necessary.
func (l *sourceList) get(id string) *source {
	for _, s := range *l {
		if s.id == id {
			return s
		}
	}
	s := &source{id: id}
	*l = append(*l, s)
	return s
}

func (l *sourceList) ids(matches func(*source) bool) []string {
	var ids []string
	for _, s := range *l {
		if matches(s) {
			ids = append(ids, s.id)
		}
	}
	return ids
}

func (l *sourceList) count(matches func(*source) bool) int { return len(l.ids(matches)) }
