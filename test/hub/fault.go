package hub

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"
)

func (f Fault) wire(id string) wireFault {
	w := wireFault{
		ID:        id,
		Kind:      f.Kind,
		Method:    f.Method,
		Repo:      f.Repo,
		Ref:       f.Ref,
		Count:     f.Count,
		From:      f.From,
		Anonymous: f.Anonymous,
		Ranged:    f.Ranged,
		Do:        f.Do,
		At:        f.At,
		Rate:      f.Rate,
		Status:    f.Status,
		URL:       f.URL,
	}
	if f.Wait != 0 {
		w.Wait = f.Wait.String()
	}
	return w
}

func (s *faultSet) add(f Fault) *activeFault {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.next++
	added := &activeFault{Fault: f, id: strconv.Itoa(s.next), remaining: f.Count, cleared: make(chan struct{})}
	s.list = append(s.list, added)
	return added
}

func (s *faultSet) all() []*activeFault {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]*activeFault(nil), s.list...)
}

// Effect specifies what a Fault does to a matching request.
type Effect string

// The supported effects. At, Rate, Status, URL and Wait refer to fields of Fault. Offsets are measured from the start
// of the blob, so a resumed download encounters the fault at the same byte.
const (
	Slow        Effect = "slow"         // send the body at Rate bytes per second
	Delay       Effect = "delay"        // delay the headers by Wait
	Hang        Effect = "hang"         // send no response
	HangAt      Effect = "hang-at"      // stall at offset At, for Wait if it is set
	Hold        Effect = "hold"         // send the first At bytes of each response, then pause for Wait
	Trickle     Effect = "trickle"      // send Rate bytes per second for the first Wait of each response
	CutAt       Effect = "cut-at"       // close the connection at offset At
	FlipAt      Effect = "flip-at"      // invert the byte at offset At
	WrongLength Effect = "wrong-length" // change both Content-Length and the body by At bytes
	WrongHeader Effect = "wrong-header" // add At to Content-Length without padding the body
	WrongTotal  Effect = "wrong-total"  // add At to the total size in Content-Range
	NoLength    Effect = "no-length"    // omit Content-Length and ignore Range
	LoginPage   Effect = "login-page"   // return an HTML login page with status 200
	Reset       Effect = "reset"        // close the connection without responding
	Elsewhere   Effect = "elsewhere"    // redirect to URL instead of the CDN (Redirect only)
	Nowhere     Effect = "nowhere"      // redirect to a nonexistent page
	Status      Effect = "status"       // return Status, with Wait as Retry-After
	NoRange     Effect = "no-range"     // ignore Range and return the whole blob
	SlowSeek    Effect = "slow-seek"    // delay the headers by the range offset divided by Rate
	Expired     Effect = "expired"      // redirect to an expired URL (Redirect only)
	Down        Effect = "down"         // reset all connections to the endpoint that serves Kind
	Refuse      Effect = "refuse"       // like Down, but close the port (not for caller-supplied listeners)
)

// A Fault applies an Effect to matching requests. If Kind is Any, the fault applies before authorization. With any
// other Kind, it affects only authorized requests.
type Fault struct {
	// Kind, Method, Repo and Ref select the requests to affect. An empty field matches any value. Ref is a tag or a
	// digest.
	Kind   Kind
	Method string
	Repo   string
	Ref    string
	// From, if set, restricts the fault to requests from this IP address. Anonymous restricts the fault to registry and
	// token requests that have no user credentials.
	From      string
	Anonymous bool
	// Ranged restricts the fault to requests that have a Range header.
	Ranged bool
	// Count is the number of requests to affect. For a Down fault, it is the number of connections. Zero means no
	// limit.
	Count int

	Do     Effect
	At     int64
	Rate   int64
	Status int
	Wait   time.Duration
	URL    string
}

// wireFault is the JSON form of a Fault.
type wireFault struct {
	ID        string `json:"id,omitempty"`
	Kind      Kind   `json:"kind,omitempty"`
	Method    string `json:"method,omitempty"`
	Repo      string `json:"repo,omitempty"`
	Ref       string `json:"ref,omitempty"`
	Count     int    `json:"count,omitempty"`
	Do        Effect `json:"do"`
	At        int64  `json:"at,omitempty"`
	Rate      int64  `json:"rate,omitempty"`
	Status    int    `json:"status,omitempty"`
	Wait      string `json:"wait,omitempty"`
	URL       string `json:"url,omitempty"`
	From      string `json:"from,omitempty"`
	Anonymous bool   `json:"anonymous,omitempty"`
	Ranged    bool   `json:"ranged,omitempty"`
}

// MarshalJSON encodes f with Wait as text, such as "1.5s".
func (f Fault) MarshalJSON() ([]byte, error) { return json.Marshal(f.wire("")) }

// UnmarshalJSON decodes the output of MarshalJSON.
func (f *Fault) UnmarshalJSON(raw []byte) error {
	var w wireFault
	if err := json.Unmarshal(raw, &w); err != nil {
		return err
	}

	*f = Fault{
		Kind:      w.Kind,
		Method:    w.Method,
		Repo:      w.Repo,
		Ref:       w.Ref,
		Count:     w.Count,
		From:      w.From,
		Anonymous: w.Anonymous,
		Ranged:    w.Ranged,
		Do:        w.Do,
		At:        w.At,
		Rate:      w.Rate,
		Status:    w.Status,
		URL:       w.URL,
	}

	if w.Wait == "" {
		return nil
	}
	wait, err := time.ParseDuration(w.Wait)
	if err != nil {
		return fmt.Errorf("wait: %w", err)
	}
	f.Wait = wait
	return nil
}

// Validate checks the fault and returns an error that lists all problems found.
func (f Fault) Validate() error {
	var errs []error
	check := func(ok bool, text string) {
		if !ok {
			errs = append(errs, fmt.Errorf("%s: %s", f.Do, text))
		}
	}

	check(f.Count >= 0, "count is below 0")
	switch f.Kind {
	case Any, Ping, Token, Manifest, Blob, Redirect, Upload, Tags, Referrers, Catalog:
	default:
		check(false, fmt.Sprintf("%q is no kind of request", string(f.Kind)))
	}

	switch f.Do {
	case Slow, SlowSeek:
		check(f.Rate > 0, "rate must be above 0")
	case Delay:
		check(f.Wait > 0, "wait must be above 0")
	case Hold:
		check(f.At >= 0 && f.Wait > 0, "at must not be below 0, and wait must be above 0")
	case Trickle:
		check(f.Rate > 0 && f.Wait > 0, "rate and wait must be above 0")
	case HangAt, CutAt, FlipAt:
		check(f.At >= 0, "at is below 0")
	case WrongLength, WrongHeader, WrongTotal:
		check(f.At != 0, "at must not be 0")
	case Status:
		check(f.Status >= 200 && f.Status < 600, "status must be from 200 to 599")
	case Expired:
		check(f.Kind == Redirect, "only redirects expire")
	case Elsewhere:
		check(f.Kind == Redirect && f.URL != "", "only redirects lead elsewhere, and need a url")
	case Down, Refuse:
		check(f.Method == "" && f.Repo == "" && f.Ref == "", "picks endpoints by kind alone")
	case Hang, NoRange, NoLength, LoginPage, Nowhere, Reset:
	default:
		errs = append(errs, fmt.Errorf("%q is no effect", string(f.Do)))
	}

	return errors.Join(errs...)
}

func (f Fault) matches(q request) bool {
	return (f.Kind == Any || f.Kind == q.kind) && (f.Method == "" || f.Method == q.method) &&
		(f.Repo == "" || f.Repo == q.repo) && (f.Ref == "" || f.Ref == q.ref) &&
		(f.From == "" || f.From == q.from) && (!f.Anonymous || q.anonymous) && (!f.Ranged || q.ranged)
}

// activeFault is a fault that has been added and not cleared.
type activeFault struct {
	Fault
	id        string
	remaining int
	cleared   chan struct{} // closed when the fault is cleared; hanging requests then continue
}

// faultSet contains the active faults. It is safe for concurrent use.
type faultSet struct {
	mu   sync.Mutex
	next int
	list []*activeFault
}

// clear removes the fault with the given ID, or all faults if id is empty. It returns the removed faults.
func (s *faultSet) clear(id string) []*activeFault {
	s.mu.Lock()
	defer s.mu.Unlock()

	var kept, cleared []*activeFault
	for _, f := range s.list {
		if id != "" && f.id != id {
			kept = append(kept, f)
			continue
		}
		close(f.cleared)
		cleared = append(cleared, f)
	}

	s.list = kept
	return cleared
}

// take returns the faults that match pick and decrements their remaining counts. Exhausted faults are skipped. They
// stay in the set so that clear can still unblock their hanging requests.
func (s *faultSet) take(pick func(f Fault) bool) []*activeFault {
	s.mu.Lock()
	defer s.mu.Unlock()

	var matched []*activeFault
	for _, f := range s.list {
		if f.Count > 0 && f.remaining == 0 || !pick(f.Fault) {
			continue
		}
		f.remaining--
		matched = append(matched, f)
	}
	return matched
}

// findFault returns the first fault with the given effect, or nil.
func findFault(matched []*activeFault, do Effect) *activeFault {
	for _, f := range matched {
		if f.Do == do {
			return f
		}
	}
	return nil
}

// AddFault validates and activates f. It returns an ID that can be passed to ClearFault.
func (h *Hub) AddFault(f Fault) (string, error) {
	if err := f.Validate(); err != nil {
		return "", fmt.Errorf("add fault: %w", err)
	}
	if f.Do == Refuse {
		for _, e := range h.endpointsOf(f.Kind) {
			if e.external {
				return "", fmt.Errorf("add fault: the %s's listener was given and could not be opened again: use down",
					e.name)
			}
		}
	}

	added := h.faults.add(f)
	for _, e := range h.endpointsOf(f.Kind) {
		switch f.Do {
		case Down:
			e.resetAll()
		case Refuse:
			h.stats.change(func(s *Stats) { s.Faulted++ })
			e.closePort()
		}
	}

	return added.id, nil
}

// MustFault is like AddFault but panics on error.
func (h *Hub) MustFault(f Fault) string {
	id, err := h.AddFault(f)
	if err != nil {
		panic(err)
	}
	return id
}

// ClearFault removes the fault with the given ID, or all faults if id is empty. Requests blocked by a removed fault
// resume. ClearFault returns an error if it cannot reopen a port that a Refuse fault closed.
func (h *Hub) ClearFault(id string) error {
	h.faults.clear(id)
	for i, e := range h.endpoints {
		if e.name != endpointName(i) || h.isRefused(e) {
			continue
		}
		if err := e.openPort(); err != nil {
			return err
		}
	}
	return nil
}

// isRefused reports whether a Refuse fault is active for e.
func (h *Hub) isRefused(e *endpoint) bool {
	for _, f := range h.faults.all() {
		if f.Do != Refuse {
			continue
		}
		if slices.Contains(h.endpointsOf(f.Kind), e) {
			return true
		}
	}
	return false
}

// isDown reports whether a Down or Refuse fault applies to a new connection to e. It decrements each matching fault's
// remaining count.
func (h *Hub) isDown(e *endpoint) bool {
	matched := h.faults.take(func(f Fault) bool {
		if f.Do != Down && f.Do != Refuse {
			return false
		}
		return slices.Contains(h.endpointsOf(f.Kind), e)
	})
	if len(matched) == 0 {
		return false
	}

	h.stats.change(func(s *Stats) { s.Faulted++ })
	return true
}

func (h *Hub) endpointsOf(kind Kind) []*endpoint {
	switch {
	case kind == Any:
		all := h.endpoints[:1:1]
		for i, e := range h.endpoints {
			if i > 0 && e.name == endpointName(i) {
				all = append(all, e)
			}
		}
		return all
	case kind == Token:
		return []*endpoint{h.endpoints[authEndpoint]}
	case kind == Blob && !h.cfg.NoRedirect:
		return []*endpoint{h.endpoints[cdnEndpoint]}
	}
	return []*endpoint{h.endpoints[registryEndpoint]}
}

// connectionFaults returns the faults that apply to q before authorization.
func (h *Hub) connectionFaults(q request) []*activeFault { return h.takeFaults(q, true) }

// requestFaults returns the faults that apply to q after authorization.
func (h *Hub) requestFaults(q request) []*activeFault { return h.takeFaults(q, false) }

func (h *Hub) takeFaults(q request, wantAny bool) []*activeFault {
	matched := h.faults.take(func(f Fault) bool {
		return f.Do != Down && f.Do != Refuse && (f.Kind == Any) == wantAny && f.matches(q)
	})
	if len(matched) > 0 {
		h.stats.change(func(s *Stats) { s.Faulted++ })
	}
	return matched
}
