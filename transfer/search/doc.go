// Package search decides which node supplies a blob, tag or other content, and fails over when that node cannot.
//
// A search tries its sources in one order: the content's owner, the owner's successors, and finally the upstream
// through the local node (the fallback). It adds a source when all running sources have failed or are unresponsive or
// slow. Slow sources keep running, because they may only be busy (ADR 39). The first source to succeed completes the
// search.
//
// Callers pass a Request to Searcher.Run, which is safe for concurrent use. Run only manages goroutines, timers and
// interrupted calls. The policy is a state machine without I/O, clocks or goroutines:
//
//   - machine.go defines the state and starts sources. Start reading there.
//   - order.go selects the next source.
//   - results.go handles errors and redirects.
//   - delays.go handles slow sources.
//
// Each rule has a named scenario in the corresponding test file.
package search
