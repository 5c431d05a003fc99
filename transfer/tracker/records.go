package tracker

import (
	"context"
	"errors"
	"io"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/support/sleep"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

const (
	copySources    = 4                // number of servers to copy from
	copyInterval   = 5 * time.Second  // interval between rounds
	firstCopyWait  = 10 * time.Second // maximum time that the first copy may delay readiness
	firstCopyRetry = time.Second      // interval between rounds until ready
	copyTimeout    = 5 * time.Minute  // timeout per call; a call can transfer tens of megabytes
	recordsPerPage = 1000
)

// A Record is a query and the upstream's response, as stored by a server. It records either a tag's digest or the fact
// that a repository contains a manifest or blob.
type Record struct {
	Query    Query
	Response Response
}

// A RecordSource provides this server's records to the servers that copy them.
type RecordSource interface {
	// RecordsSince returns the records stored after cursor, and the next cursor. Cursor 0 selects all records,
	// including those copied from other servers. Record ages are relative to the time of the call.
	RecordsSince(cursor uint64) (records iter.Seq[Record], next uint64)
}

// Records streams this server's new records in pages. It sends no message if nothing has changed.
func (s *service) Records(q *trackerpb.RecordsRequest, stream trackerpb.Tracker_RecordsServer) error {
	records, next := s.documents.RecordsSince(q.GetCursor())
	if next == q.GetCursor() {
		return nil
	}

	send := func(page *trackerpb.RecordsReply) error {
		_ = s.t.deps.Peers.Upload.Spend(int64(proto.Size(page)))
		return stream.Send(page)
	}

	var page []*trackerpb.Record
	for r := range records {
		page = append(page, &trackerpb.Record{Query: encodeQuery(r.Query), Response: encodeResponse(r.Response)})
		if len(page) < recordsPerPage {
			continue
		}

		if err := send(&trackerpb.RecordsReply{Records: page}); err != nil {
			return err
		}
		page = nil
	}

	return send(&trackerpb.RecordsReply{Records: page, Cursor: next})
}

// A Copier replicates other servers' records to this server, so that the farm can serve its images during an upstream
// outage even after losing a server (ADR 46).
type Copier struct {
	t     *Tracker
	keep  func(r Record, requestedAt time.Time)
	ready atomic.Bool

	mu      sync.Mutex
	cursors map[string]uint64 // keyed by server ID
}

// NewCopier returns a Copier that calls keep for each record it receives. The record's age is relative to requestedAt,
// the time at which the Copier requested it. keep must be safe for concurrent use.
func (t *Tracker) NewCopier(keep func(r Record, requestedAt time.Time)) *Copier {
	return &Copier{t: t, keep: keep, cursors: map[string]uint64{}}
}

// Ready reports whether Run has copied from all its source servers once, or has tried for 10 s.
func (c *Copier) Ready() bool { return c.ready.Load() }

// Run copies records until ctx is done and returns the context's error. Call it only on a server, after the farm's
// members have been discovered.
func (c *Copier) Run(ctx context.Context) error {
	defer time.AfterFunc(firstCopyWait, func() { c.ready.Store(true) }).Stop()
	for {
		sources := nextServers(c.t.liveServers(), c.t.cfg.Self.ID)
		copied := queryAll(sources, func(m member.Member) (struct{}, error) { return struct{}{}, c.copyFrom(ctx, m) })
		if len(copied) == len(sources) {
			c.ready.Store(true)
		}
		c.forgetRemoved()

		delay := copyInterval
		if !c.Ready() {
			delay = firstCopyRetry
		}
		if err := sleep.For(ctx, delay); err != nil {
			return err
		}
	}
}

// liveServers returns the other servers that are alive and not known to be unresponsive.
func (t *Tracker) liveServers() []member.Member {
	var servers []member.Member
	for _, m := range t.deps.Members.Others() {
		if t.IsServer(m.ID) && t.deps.Peers.StatusOf(m.ID) != peers.Unresponsive {
			servers = append(servers, m)
		}
	}
	return servers
}

// nextServers returns up to copySources servers that follow self in ID order, wrapping around.
func nextServers(servers []member.Member, self string) []member.Member {
	byID := func(a, b member.Member) int { return strings.Compare(a.ID, b.ID) }
	slices.SortFunc(servers, byID)
	at, _ := slices.BinarySearchFunc(servers, member.Member{ID: self}, byID)
	return slices.Concat(servers[at:], servers[:at])[:min(len(servers), copySources)]
}

func (c *Copier) forgetRemoved() {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.cursors, func(id string, _ uint64) bool {
		_, isMember := c.t.deps.Members.Lookup(id)
		return !isMember
	})
}

// copyFrom copies new records from m.
func (c *Copier) copyFrom(ctx context.Context, m member.Member) error {
	ctx, cancel := context.WithTimeout(ctx, copyTimeout)
	defer cancel()
	err := c.t.deps.Peers.Watch(ctx, m, func(ctx context.Context) error { return c.receive(ctx, m) })
	if errors.Is(err, io.EOF) {
		return nil
	}
	c.t.log.Debug("cannot copy cached upstream responses from a peer",
		slog.String("peer", m.ID), slog.Any("error", err))
	return err
}

// receive makes one Records call to m and passes each record to c.keep. It returns io.EOF after the last page.
func (c *Copier) receive(ctx context.Context, m member.Member) error {
	client, err := c.t.client(m)
	if err != nil {
		return err
	}

	c.mu.Lock()
	cursor := c.cursors[m.ID]
	c.mu.Unlock()

	requestedAt := time.Now() // taken before the request, so that copying never reduces a record's age
	stream, err := client.Records(ctx, &trackerpb.RecordsRequest{Cursor: cursor})
	if err != nil {
		return err
	}

	for {
		page, err := stream.Recv()
		if err != nil {
			return err
		}
		_ = c.t.deps.Peers.Download.Spend(int64(proto.Size(page)))

		for _, r := range page.GetRecords() {
			query, queryErr := parseQuery(r.GetQuery())
			response, responseErr := decodeResponse(m.Label(), r.GetResponse())
			if queryErr == nil && responseErr == nil { // skip invalid records, which may come from a newer release
				c.keep(Record{query, response}, requestedAt)
			}
		}

		if page.GetCursor() != 0 {
			c.mu.Lock()
			c.cursors[m.ID] = page.GetCursor()
			c.mu.Unlock()
		}
	}
}
