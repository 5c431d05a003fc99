// Package codec converts values shared by several swarm RPCs to and from protobuf messages: node descriptions
// (EncodeNode), piece list headers (EncodeHeader, DecodeList) and progress reports (EncodeProgress, DecodeProgress).
package codec

import (
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
)

// EncodeNode converts m to a protobuf message.
func EncodeNode(m member.Member) *transferpb.Node {
	return &transferpb.Node{Id: m.ID, Address: m.PeerAddr, Zone: m.Zone}
}

// EncodeHeader converts a piece list header to a protobuf message.
func EncodeHeader(h piece.Header) *transferpb.ListHeader {
	return &transferpb.ListHeader{
		Digest:    h.Digest.String(),
		Size:      h.Size,
		PieceSize: h.PieceSize,
		Issuer:    h.Issuer,
		Nonce:     h.Nonce[:],
	}
}

// DecodeList creates an empty piece list from a header received from a peer.
func DecodeList(h *transferpb.ListHeader) (*piece.List, error) {
	d, err := oci.ParseDigest(h.GetDigest())
	if err != nil {
		return nil, err
	}
	if len(h.GetNonce()) != 8 {
		return nil, fmt.Errorf("the list of piece checksums for %s has a nonce of %d bytes, but 8 bytes are required",
			d, len(h.GetNonce()))
	}

	return piece.FromHeader(piece.Header{
		Digest:    d,
		Size:      h.GetSize(),
		PieceSize: h.GetPieceSize(),
		Issuer:    h.GetIssuer(),
		Nonce:     [8]byte(h.GetNonce()),
	})
}

// EncodeProgress converts r to a protobuf message. Times are encoded as ages, because node clocks may differ.
func EncodeProgress(r progress.Report) *transferpb.Progress {
	age := func(t time.Time) int64 { return max(0, time.Since(t).Milliseconds()) }
	return &transferpb.Progress{
		MovedAgeMs: age(r.LastProgress),
		OpenAgeMs:  age(r.LastInFlight),
		TimeoutMs:  r.Timeout.Milliseconds(),
	}
}

// DecodeProgress converts a peer's progress report to local time. It returns the zero Report if p is nil.
func DecodeProgress(p *transferpb.Progress) progress.Report {
	if p == nil {
		return progress.Report{}
	}
	at := func(age int64) time.Time { return time.Now().Add(-time.Duration(age) * time.Millisecond) }
	return progress.Report{
		LastProgress: at(p.GetMovedAgeMs()),
		LastInFlight: at(p.GetOpenAgeMs()),
		Timeout:      time.Duration(p.GetTimeoutMs()) * time.Millisecond,
	}
}
