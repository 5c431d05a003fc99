package farmtest

import (
	"encoding/json"
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/pullonce/pullonce/test/testfarm"
)

// noQuorumLimit is the maximum time that a node without a quorum may take to return 503, plus a margin for latency.
const noQuorumLimit = 2100 * time.Millisecond

// wantRejected is like h.Want, but also checks the error code in the response body.
func wantRejected(
	h testfarm.HostedRepository, status int, code, method, path string, body io.Reader, header ...string,
) testfarm.Reply {
	h.T.Helper()
	r := h.Want(status, method, path, body, header...)

	var e struct {
		Errors []struct{ Code, Message string }
	}
	if err := json.Unmarshal(r.Body, &e); err != nil ||
		len(e.Errors) != 1 || e.Errors[0].Code != code || e.Errors[0].Message == "" {
		h.T.Errorf("%s %s on node %s returned status %d and body %s; want a single %s error with a message",
			method, path, h.Node.ID(), r.Status, r.Body, code)
	}
	return r
}

// pushVariant pushes a copy of m under tag. It adds an annotation so that each value of change yields a new digest.
func pushVariant(h testfarm.HostedRepository, m testfarm.Document, tag string, change int) testfarm.Document {
	h.T.Helper()
	var content map[string]any
	if err := json.Unmarshal(m.Raw, &content); err != nil {
		h.T.Fatal(err)
	}

	content["annotations"] = map[string]string{"change": strconv.Itoa(change)}
	next := testfarm.ManifestOf(h.T, m.MediaType, content)
	h.Put(next, tag)
	return next
}

// wantUnavailable checks that the request returns 503 with a Retry-After header within noQuorumLimit.
func wantUnavailable(h testfarm.HostedRepository, method, path string, body io.Reader, header ...string) {
	h.T.Helper()
	r := wantRejected(h, http.StatusServiceUnavailable, "UNAVAILABLE", method, path, body, header...)
	if r.Header.Get("Retry-After") == "" {
		h.T.Errorf("%s %s on %s returned 503 without a Retry-After header", method, path, h.Node.ID())
	}
	if r.Took > noQuorumLimit {
		h.T.Errorf("%s %s on %s took %v to return 503; want at most %v",
			method, path, h.Node.ID(), r.Took, noQuorumLimit)
	}
}
