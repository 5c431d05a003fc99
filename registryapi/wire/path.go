package wire

import (
	"cmp"
	"errors"
	"math"
	"net/http"
	"net/url"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
)

// ActionOf returns the permission that a request needs. All upload requests need auth.Write, including status queries.
func ActionOf(method string, q Request) auth.Action {
	switch {
	case q.Kind == KindUpload:
		return auth.Write
	case method == http.MethodGet, method == http.MethodHead:
		return auth.Read
	case method == http.MethodDelete:
		return auth.Delete
	}
	return auth.Write
}

// Kind is the type of resource that a path identifies. Metrics use it as a label.
type Kind uint8

// Resource kinds. KindOther represents a path outside the API, and KindCount is the number of kinds.
const (
	KindOther Kind = iota
	KindBase
	KindManifest
	KindBlob
	KindTags
	KindReferrers
	KindUpload
	KindRepositoryList
	KindCount
)

// String returns the metric label value for k, such as "manifest".
func (k Kind) String() string {
	return [KindCount]string{"other", "base", "manifest", "blob", "tags", "referrers", "upload", "catalog"}[k]
}

// pathParts holds the unvalidated components of a Registry API path.
type pathParts struct {
	kind Kind
	name string // repository name; "" for KindBase, KindRepositoryList and KindOther
	last string // reference, digest or upload id; "" for kinds without one
}

// parsePath splits a request path into its components. The kind is KindOther if the path is not part of the API.
func parsePath(u *url.URL) (pathParts, error) {
	if u.Path == "/v2/" || u.Path == "/v2" {
		return pathParts{kind: KindBase}, nil
	}
	if u.Path != "/" && isSuspicious(u) {
		return pathParts{}, BadRequest(CodeNameInvalid, "invalid path", "")
	}

	rest, ok := strings.CutPrefix(u.Path, "/v2/")
	if !ok {
		return pathParts{}, nil
	}

	head, last := cutLast(rest)
	name, verb := cutLast(head)
	switch verb {
	case "manifests":
		return pathParts{KindManifest, name, last}, nil
	case "blobs":
		return pathParts{KindBlob, name, last}, nil
	case "referrers":
		return pathParts{KindReferrers, name, last}, nil
	case "tags":
		if last == "list" {
			return pathParts{kind: KindTags, name: name}, nil
		}
	case "uploads":
		if name, ok := strings.CutSuffix(name, "/blobs"); ok {
			return pathParts{KindUpload, name, last}, nil
		}
	}

	if rest == "_catalog" {
		return pathParts{kind: KindRepositoryList}, nil
	}
	return pathParts{}, nil
}

// cutLast splits path at the last slash. Without a slash, before is "".
func cutLast(path string) (before, after string) {
	i := strings.LastIndexByte(path, '/')
	if i < 0 {
		return "", path
	}
	return path[:i], path[i+1:]
}

// isSuspicious reports whether a proxy or other program might interpret u's path differently from this package. A path
// is suspicious if it contains a control character, a backslash, an encoded slash, or an empty, "." or ".." element.
func isSuspicious(u *url.URL) bool {
	if u.RawPath != "" && (strings.Contains(u.RawPath, "%2F") || strings.Contains(u.RawPath, "%2f")) {
		return true
	}

	path := u.Path
	for i := range len(path) {
		c := path[i]
		if c < ' ' || c == 0x7f || c == '\\' {
			return true
		}
		if c == '/' && startsWithEmptyOrDots(path[i+1:]) {
			return true
		}
	}
	return false
}

// startsWithEmptyOrDots reports whether the first element of path, up to the first slash, is "", "." or "..".
func startsWithEmptyOrDots(path string) bool {
	for i := range len(path) {
		if path[i] == '/' {
			return true
		}
		if path[i] != '.' || i > 1 {
			return false
		}
	}
	return true
}

// Query contains the query parameters that the API defines. Others are ignored.
type Query struct{ NS, N, Last, ArtifactType string }

// maxParameter limits the length of a query parameter, because it may become part of a cache key.
const maxParameter = 512

// ParseQuery parses the query parameters that the API defines, and ignores all others. A parameter may be repeated only
// with the same value, because implementations disagree on which value to use. (containerd 2 repeats ns during a push.)
// ParseQuery does not decode "+" as a space, because clients send media types such as application/spdx+json unescaped.
func ParseQuery(raw string) (Query, error) {
	var q Query
	for part := range strings.SplitSeq(raw, "&") {
		key, value, _ := strings.Cut(part, "=")
		field := q.field(key)
		if field == nil || value == "" {
			continue
		}

		text, err := url.PathUnescape(value)
		conflicts := *field != "" && *field != text
		if err != nil || conflicts || !IsShortASCII(text) {
			return Query{}, BadRequest(parameterCode(key), "invalid query parameter", key)
		}
		*field = text
	}

	q.NS = strings.ToLower(q.NS)
	if strings.ContainsAny(q.NS, "/?#%@ ") {
		return Query{}, BadRequest(CodeNameInvalid, "invalid query parameter", "ns")
	}
	return q, nil
}

func (q *Query) field(key string) *string {
	switch key {
	case "ns":
		return &q.NS
	case "n":
		return &q.N
	case "last":
		return &q.Last
	case "artifactType":
		return &q.ArtifactType
	}
	return nil
}

func parameterCode(key string) string {
	switch key {
	case "ns":
		return CodeNameInvalid
	case "artifactType":
		return CodeManifestInvalid
	}
	return CodePageInvalid
}

// IsShortASCII reports whether text is printable ASCII and not longer than maxParameter.
func IsShortASCII(text string) bool {
	for i := range len(text) {
		if text[i] < ' ' || text[i] > '~' {
			return false
		}
	}
	return len(text) <= maxParameter
}

// Request is a parsed request URL.
type Request struct {
	Kind     Kind
	Repo     oci.Repository
	Ref      oci.Reference // only for KindManifest
	Digest   oci.Digest    // the blob, or the subject for KindReferrers
	UploadID string        // only for KindUpload
	Query    Query
	Name     string // repository name as the client sent it
}

// ParseRequest parses a Registry API URL. The names argument determines which upstream the repository belongs to.
func ParseRequest(u *url.URL, names oci.Names) (Request, error) {
	t, err := parsePath(u)
	q := Request{Kind: t.kind, Name: t.name}
	if err != nil || t.kind == KindBase || t.kind == KindOther {
		return q, err
	}

	if u.RawQuery != "" {
		if q.Query, err = ParseQuery(u.RawQuery); err != nil {
			return q, err
		}
	}
	if t.kind == KindRepositoryList {
		return q, nil
	}

	if q.Repo, err = names.Repository(t.name, q.Query.NS); err != nil {
		if errors.Is(err, oci.ErrNameUnknown) {
			first, _, _ := strings.Cut(t.name, "/")
			err = unknownUpstreamResponse(cmp.Or(q.Query.NS, first))
		}
		return q, err
	}

	switch t.kind {
	case KindManifest:
		q.Ref, err = oci.ParseReference(t.last)
	case KindBlob, KindReferrers:
		q.Digest, err = oci.ParseDigest(t.last)
	case KindUpload:
		q.UploadID = t.last
	}
	return q, err
}

// UploadsSuffix is appended to a repository's path to form the endpoint that starts an upload.
const UploadsSuffix = "/blobs/uploads"

// A Push is the parsed URL of a POST, PUT, PATCH or DELETE.
type Push struct {
	Request
	// Err is the error from parsing the URL, if any. The push handler reports it, because the response status depends
	// on the request method.
	Err error
	// Names holds the rules for resolving repository names, including the source repository of a blob mount.
	Names oci.Names
}

// ParsePush is like ParseRequest, but also accepts the endpoint that starts an upload. That endpoint is the only
// repository path that may end in a slash.
func ParsePush(u *url.URL, names oci.Names) Push {
	name, startsUpload := strings.CutSuffix(strings.TrimSuffix(u.Path, "/"), UploadsSuffix)
	if !startsUpload || strings.HasSuffix(name, "/") {
		q, err := ParseRequest(u, names)
		return Push{q, err, names}
	}

	at := *u
	at.Path = name + UploadsSuffix + "/new" // placeholder upload ID, cleared below
	at.RawPath = strings.TrimSuffix(u.RawPath, "/")

	q, err := ParseRequest(&at, names)
	q.UploadID = ""
	return Push{q, err, names}
}

// IsPartOfPush reports whether a GET or HEAD request may be part of a push. This is true of upload status queries and
// blob existence checks.
func (q Request) IsPartOfPush(method string) bool {
	checksBlob := q.Kind == KindBlob && method == http.MethodHead
	return checksBlob || q.Kind == KindUpload
}

// Location returns the API path of q's repository followed by suffix. It preserves the repository name and the ns
// parameter that the client sent.
func (q Request) Location(suffix string) string {
	path := "/v2/" + q.Name + suffix
	if q.Query.NS != "" {
		path += "?ns=" + q.Query.NS
	}
	return path
}

// ParseNumber parses an unsigned decimal number, capping it at math.MaxInt64. It returns false if text is empty or
// contains a non-digit.
func ParseNumber(text string) (int64, bool) {
	var n int64
	for i := range len(text) {
		c := text[i]
		if c < '0' || c > '9' {
			return 0, false
		}

		if n > (math.MaxInt64-9)/10 {
			n = math.MaxInt64
			continue
		}
		n = n*10 + int64(c-'0')
	}

	return n, text != ""
}
