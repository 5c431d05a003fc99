package farmtest

import (
	"encoding/json"
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/pullonce/pullonce/test/testfarm"
)

// noQuorumLimit is the promised time for a 503 response without a quorum, with some time for the network.
const noQuorumLimit = 2100 * time.Millisecond

// wantRefused is like h.Want, and also checks the error code.
func wantRefused(
	h testfarm.HostedRepository, status int, code, method, path string, body io.Reader, header ...string,
) testfarm.Reply {
	h.T.Helper()
	r := h.Want(status, method, path, body, header...)
	var e struct {
		Errors []struct{ Code, Message string }
	}
	if err := json.Unmarshal(r.Body, &e); err != nil ||
		len(e.Errors) != 1 || e.Errors[0].Code != code || e.Errors[0].Message == "" {
		h.T.Errorf("%s %s at %s = %d %s; want the one error %s", method, path, h.Node.ID(), r.Status, r.Body, code)
	}
	return r
}

// pushVariant pushes a copy of m with another annotation, and so another digest, to a tag.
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

// wantUnavailable fails the test unless the request is refused because there is no quorum.
func wantUnavailable(h testfarm.HostedRepository, method, path string, body io.Reader, header ...string) {
	h.T.Helper()
	r := wantRefused(h, http.StatusServiceUnavailable, "UNAVAILABLE", method, path, body, header...)
	if r.Header.Get("Retry-After") == "" {
		h.T.Errorf("%s %s at %s = 503 without Retry-After", method, path, h.Node.ID())
	}
	if r.Took > noQuorumLimit {
		h.T.Errorf("%s %s at %s = 503 after %v; want it within 2 s", method, path, h.Node.ID(), r.Took)
	}
}
