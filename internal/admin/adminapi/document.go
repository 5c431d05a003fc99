package adminapi

import (
	"encoding/json"
	"runtime"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/version"
)

// SchemaVersion is the version of the JSON documents. It increases when a field is removed or changes its meaning, but
// not when a field is added.
const SchemaVersion = 1

// Document holds the fields that all JSON documents under /v1 share. The server fills it in.
type Document struct {
	SchemaVersion int `json:"schema_version"`
}

// Header implements Response.
func (d *Document) Header() *Document { return d }

// A Response is a pointer to a struct that embeds Document.
type Response interface{ Header() *Document }

// List is a slice whose nil value is encoded in JSON as [] instead of null.
type List[T any] []T

// MarshalJSON implements json.Marshaler.
func (l List[T]) MarshalJSON() ([]byte, error) {
	if l == nil {
		return []byte("[]"), nil
	}
	return json.Marshal([]T(l))
}

// MemberList lists the members known to a node. It does not include their status.
type MemberList struct {
	Document
	Self    string              `json:"self"`    // id of the responding node
	Members List[member.Member] `json:"members"` // ordered by id
}

// Version holds a program's version information.
type Version struct {
	Document
	Version  string `json:"version"`
	Protocol int    `json:"protocol"` // peer protocol version
	Go       string `json:"go"`       // version of the Go toolchain
}

// Health is the response of /livez and /readyz.
type Health struct {
	Document
	Status string `json:"status"`
}

// VersionOf returns a Version with the given release and this program's protocol and Go versions.
func VersionOf(release string) *Version {
	return &Version{Document{SchemaVersion}, release, version.Protocol, runtime.Version()}
}
