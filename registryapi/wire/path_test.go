package wire

import (
	"net/url"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

var testNames = oci.Names{Default: oci.DockerHub, Upstreams: []string{oci.DockerHub, "quay.io"}}

// formatURL returns the URL that a client would use to send q.
func formatURL(q Request) string {
	var tail string
	switch q.Kind {
	case KindManifest:
		tail = "manifests/" + q.Ref.String()
	case KindBlob:
		tail = "blobs/" + q.Digest.String()
	case KindTags:
		tail = "tags/list"
	case KindReferrers:
		tail = "referrers/" + q.Digest.String()
	}

	values := url.Values{}
	for key, value := range map[string]string{
		"ns":           q.Query.NS,
		"n":            q.Query.N,
		"last":         q.Query.Last,
		"artifactType": q.Query.ArtifactType,
	} {
		if value != "" {
			values.Set(key, value)
		}
	}

	return "/v2/" + q.Name + "/" + tail + "?" + strings.ReplaceAll(values.Encode(), "+", "%20")
}

// FuzzParseRequest checks that every accepted request is unchanged after formatting and reparsing.
func FuzzParseRequest(f *testing.F) {
	digest := "sha256:" + strings.Repeat("0a", 32)
	for _, seed := range []string{
		"/v2/app/manifests/1", "/v2/a/manifests/manifests/blobs/blobs/" + digest,
		"/v2/quay.io/x/tags/list?n=3&last=%20a",
		"/v2/x/manifests/sha256%3A" + strings.Repeat("0a", 32) + "?ns=QUAY.io",
		"/v2/x/referrers/" + digest + "?artifactType=a%2Bb", "/v2/./x/tags/list",
	} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		u, err := url.ParseRequestURI(text)
		if err != nil {
			t.Skip()
		}
		q, err := ParseRequest(u, testNames)
		if err != nil || q.Kind == KindOther || q.Kind == KindBase {
			return
		}

		for _, element := range strings.Split(u.Path, "/")[1:] {
			if element == "" || element == "." || element == ".." || strings.ContainsAny(element, "\x00\\") {
				t.Errorf("ParseRequest(%q) accepted the unsafe path element %q; want an error", text, element)
			}
		}

		again, err := url.ParseRequestURI(formatURL(q))
		if err != nil {
			t.Fatalf("request %q was formatted as the invalid URL %q: %v", text, formatURL(q), err)
		}
		if got, err := ParseRequest(again, testNames); err != nil || got != q {
			t.Errorf("request %q formatted as %q: ParseRequest() = %+v, %v; want %+v", text, again, got, err, q)
		}
	})
}
