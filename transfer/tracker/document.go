package tracker

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/transfer/search"
)

// ErrNotMirrored is the error that Documents returns for an upstream that this server does not list. It wraps
// oci.ErrUnavailable. The caller tries the remaining servers, however many of them return this error.
var ErrNotMirrored = oci.FarmError("the server does not mirror this registry")

// Document handles another node's query about a tag, manifest, blob or list. Errors such as "not found" are returned in
// the reply.
func (s *service) Document(ctx context.Context, q *trackerpb.DocumentRequest) (*trackerpb.DocumentReply, error) {
	if q.GetKind() < trackerpb.DocumentRequest_KIND_RESOLVE_TAG ||
		q.GetKind() > trackerpb.DocumentRequest_KIND_LIST_REFERRERS {
		return nil, status.Error(codes.Unimplemented, "unknown document kind")
	}

	query, err := parseQuery(q)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}

	a, err := s.documents.Document(ctx, query)
	if err != nil {
		return &trackerpb.DocumentReply{Error: peers.EncodeError(err), Declined: errors.Is(err, ErrNotMirrored)}, nil
	}

	_ = s.t.deps.Peers.Upload.Spend(int64(len(a.Body)))
	return encodeResponse(a), nil
}

// Manifest returns a locally stored manifest to a peer.
func (s *service) Manifest(_ context.Context, q *trackerpb.ManifestRequest) (*trackerpb.ManifestReply, error) {
	d, err := oci.ParseDigest(q.GetDigest())
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, "malformed digest")
	}

	_, raw, err := s.t.deps.Store.Manifest(d)
	if err != nil {
		return nil, status.Error(codes.NotFound, "no such manifest")
	}

	_ = s.t.deps.Peers.Upload.Spend(int64(len(raw)))
	return &trackerpb.ManifestReply{Body: raw}, nil
}

func encodeQuery(q Query) *trackerpb.DocumentRequest {
	return &trackerpb.DocumentRequest{
		Kind:          trackerpb.DocumentRequest_Kind(q.Kind),
		Upstream:      q.Repository.Upstream,
		Repository:    q.Repository.Path,
		Reference:     q.Reference.String(),
		N:             int32(q.N),
		Last:          q.Last,
		Accept:        q.Accept,
		Anonymous:     q.Anonymous,
		Token:         q.Token,
		CheckToken:    q.CheckToken,
		CachedOnly:    q.CachedOnly,
		Background:    q.Background,
		LikelyPrivate: q.LikelyPrivate,
		ListedIn:      q.ListedIn.String(),
	}
}

// maxLast is the maximum length of Query.Last in bytes. It matches the registry API's limit.
const maxLast = 512

// parseQuery decodes q. It validates the repository and reference because they become part of an upstream URL.
func parseQuery(q *trackerpb.DocumentRequest) (Query, error) {
	repo, err := oci.ParseRepository(q.GetUpstream(), q.GetRepository())
	if err != nil {
		return Query{}, err
	}
	if len(q.GetLast()) > maxLast {
		return Query{}, fmt.Errorf("%w: parameter of %d bytes", oci.ErrTooLarge, len(q.GetLast()))
	}

	var ref oci.Reference
	if q.GetReference() != "" {
		if ref, err = oci.ParseReference(q.GetReference()); err != nil {
			return Query{}, err
		}
	}

	listedIn, _ := oci.ParseDigest(q.GetListedIn()) // an invalid hint is ignored
	return Query{
		Kind:          Kind(q.GetKind()),
		Repository:    repo,
		Reference:     ref,
		N:             int(max(0, q.GetN())),
		Last:          q.GetLast(),
		Accept:        q.GetAccept(),
		Anonymous:     q.GetAnonymous(),
		Token:         q.GetToken(),
		CheckToken:    q.GetCheckToken(),
		CachedOnly:    q.GetCachedOnly(),
		Background:    q.GetBackground(),
		LikelyPrivate: q.GetLikelyPrivate(),
		ListedIn:      listedIn,
	}, nil
}

func encodeResponse(a Response) *trackerpb.DocumentReply {
	ageMs := (a.Age + time.Millisecond - 1).Milliseconds() // round up to never understate the age
	return &trackerpb.DocumentReply{
		Digest:     a.Digest.String(),
		MediaType:  a.MediaType,
		Size:       a.Size,
		Body:       a.Body,
		LinkHeader: a.LinkHeader,
		Filtered:   a.Filtered,
		Private:    a.Private,
		Shared:     a.Shared,
		Gone:       a.Gone,
		Missing:    a.Missing,
		Removed:    a.Removed,
		Stamp:      a.Stamp,
		AgeMs:      ageMs,
	}
}

// decodeResponse returns the response or error in reply. server identifies the sender in error messages.
func decodeResponse(server string, reply *trackerpb.DocumentReply) (a Response, err error) {
	if reply.GetDeclined() {
		return Response{}, fmt.Errorf("%w: server %s does not mirror the registry", search.ErrDeclined, server)
	}
	if reply.GetError() != nil {
		return Response{}, peers.DecodeError(reply.GetError(), server, oci.Digest{})
	}

	a = Response{
		MediaType:  reply.GetMediaType(),
		Size:       reply.GetSize(),
		Body:       reply.GetBody(),
		LinkHeader: reply.GetLinkHeader(),
		Filtered:   reply.GetFiltered(),
		Private:    reply.GetPrivate(),
		Shared:     reply.GetShared(),
		Gone:       reply.GetGone(),
		Missing:    reply.GetMissing(),
		Removed:    reply.GetRemoved(),
		Stamp:      reply.GetStamp(),
		Age:        time.Duration(max(0, reply.GetAgeMs())) * time.Millisecond,
		IsRemote:   true,
	}

	if reply.GetDigest() != "" {
		if a.Digest, err = oci.ParseDigest(reply.GetDigest()); err != nil {
			return Response{}, fmt.Errorf("%s sent a malformed digest: %w",
				server, errors.Join(oci.ErrUnavailable, err))
		}
	}

	return a, nil
}
