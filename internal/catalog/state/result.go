package state

import (
	"errors"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Errors for rejected commands. A command may also fail with oci.ErrNotFound. Test for these errors with errors.Is.
var (
	// ErrCommandInvalid means that a name, digest or size in the command is invalid.
	ErrCommandInvalid = errors.New("invalid command")
	// ErrInUse means that a manifest in the repository references the blob.
	ErrInUse = errors.New("in use")
	// ErrChanged means that a conditional command failed because IfIndex did not match the link's or setting's current
	// index.
	ErrChanged = errors.New("modified concurrently")
)

// A MissingError lists a manifest's blobs that are missing from its repository.
type MissingError struct {
	Repository string
	Blobs      []oci.Digest
}

func (e *MissingError) Error() string {
	return fmt.Sprintf("%d blobs are missing from %s, including %s", len(e.Blobs), e.Repository, e.Blobs[0])
}

// A Result is the outcome of one command. It is the same on every voter.
type Result struct {
	Index uint64 // the command's log index
	Err   error  // why the command was rejected; nil if it was applied
}

// Marshal encodes r so that the leader can return it to the node that submitted the command.
func (r Result) Marshal() []byte {
	p := &catalogpb.Result{Index: r.Index, Failure: failureOf(r.Err)}
	if r.Err != nil {
		p.Text = strings.ToValidUTF8(r.Err.Error(), "?")
	}
	if missing, ok := errors.AsType[*MissingError](r.Err); ok {
		p.Repository = missing.Repository
		p.Missing = oci.Strings(missing.Blobs)
	}
	return marshal(p)
}

// UnmarshalResult decodes the output of Result.Marshal. The decoded Result.Err has the original message. It also
// matches the original sentinel error under errors.Is, provided that the error has a wire code.
func UnmarshalResult(raw []byte) (Result, error) {
	p := &catalogpb.Result{}
	if err := proto.Unmarshal(raw, p); err != nil {
		return Result{}, fmt.Errorf("read result: %w", err)
	}
	r := Result{Index: p.GetIndex()}
	var err error
	r.Err, err = errorOf(p)
	return r, err
}

// failures maps wire codes to sentinel errors, so that errors.Is works on results received from another node.
func failures() map[catalogpb.Failure]error {
	return map[catalogpb.Failure]error{
		catalogpb.Failure_FAILURE_NOT_FOUND:   oci.ErrNotFound,
		catalogpb.Failure_FAILURE_IN_USE:      ErrInUse,
		catalogpb.Failure_FAILURE_CHANGED:     ErrChanged,
		catalogpb.Failure_FAILURE_UNSUPPORTED: oci.ErrUnsupported,
		catalogpb.Failure_FAILURE_TOO_LARGE:   oci.ErrTooLarge,
		catalogpb.Failure_FAILURE_DENIED:      oci.ErrDenied,
	}
}

// failureOf returns the wire code for err: UNSPECIFIED for nil, and OTHER for an unknown error.
func failureOf(err error) catalogpb.Failure {
	if err == nil {
		return catalogpb.Failure_FAILURE_UNSPECIFIED
	}
	if _, ok := errors.AsType[*MissingError](err); ok {
		return catalogpb.Failure_FAILURE_MISSING_BLOBS
	}

	for f, sentinel := range failures() {
		if errors.Is(err, sentinel) {
			return f
		}
	}

	return catalogpb.Failure_FAILURE_OTHER
}

// errorOf returns the command's error from p, or nil if the command succeeded. The second result is non-nil if p cannot
// be decoded.
func errorOf(p *catalogpb.Result) (rejection, err error) {
	switch p.GetFailure() {
	case catalogpb.Failure_FAILURE_UNSPECIFIED:
		return nil, nil
	case catalogpb.Failure_FAILURE_MISSING_BLOBS:
		blobs, err := oci.ParseDigests(p.GetMissing())
		if err != nil {
			return nil, fmt.Errorf("read result: %w", err)
		}
		if len(blobs) > 0 {
			return &MissingError{p.GetRepository(), blobs}, nil
		}
	}

	return &rejectedError{failures()[p.GetFailure()], p.GetText()}, nil
}

// A rejectedError is a Result.Err received from another node. It preserves the original message and sentinel error.
type rejectedError struct {
	sentinel error // nil if the error has no dedicated wire code
	text     string
}

func (e *rejectedError) Error() string { return e.text }
func (e *rejectedError) Unwrap() error { return e.sentinel }
