package dashboard

// The types in this file are the data of the events. They add the verdicts that p2pctl prints to the documents of the
// API, so that the page only has to display them. Each is derived from data that the viewer is allowed to see.

import (
	"strings"
	"unicode"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// A statusView is the data of a "status" event.
type statusView struct {
	*adminapi.FarmStatus
	Verdict      string `json:"verdict"`
	Problems     string `json:"problems"`
	SavedTotal   int64  `json:"saved_total"` // bytes
	SavedToday   int64  `json:"saved_today"` // bytes
	CatalogState string `json:"catalog_state"`
	// Drains describes the members that are out of service, by ID. An agent cannot query their drains directly.
	Drains map[string]string `json:"drains"`
}

func newStatusView(s *adminapi.FarmStatus) statusView {
	v := statusView{
		FarmStatus: s,
		Verdict:    s.Verdict(),
		Problems:   s.CountProblems(),
		SavedTotal: s.Savings.Total.Saved(),
		SavedToday: s.Savings.Today.Saved(),
		Drains:     map[string]string{},
	}

	for _, m := range s.Members {
		if m.Node == nil {
			continue
		}
		if m.Node.Drain != nil {
			v.Drains[m.ID] = m.Node.Drain.Describe(m.Label())
		}
		if m.ID == s.Self && m.Node.Catalog != nil {
			v.CatalogState = adminapi.DescribeCatalogState(m.Node.Catalog.State)
		}
	}
	return v
}

// A listView is the data of an "images" event.
type listView struct {
	imageapi.Listing
	States []imageapi.State `json:"states,omitempty"` // parallel to Images
}

func newListView(l imageapi.Listing) listView { return listView{Listing: l, States: l.States()} }

// A recordView is an event of the farm's record.
type recordView struct {
	audit.Event
	By string `json:"by,omitempty"` // empty if the viewer or this node may not know the actor
}

func newRecordView(e audit.Event) recordView {
	for _, text := range []*string{&e.Actor.User, &e.Target, &e.Hosts, &e.Reason} {
		*text = withoutFormatting(*text)
	}

	if e.Actor == (audit.Actor{}) {
		return recordView{Event: e}
	}
	return recordView{Event: e, By: e.Actor.String()}
}

// withoutFormatting replaces Unicode format characters with "?", because they can reverse the text that follows them.
func withoutFormatting(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.Is(unicode.Cf, r) {
			return '?'
		}
		return r
	}, text)
}

// An auditView is the data of an "audit" event.
type auditView struct {
	Events []recordView `json:"events"` // newest first
	Stale  bool         `json:"stale"`  // recent events may be missing, because there is no quorum
}

// A deploymentsView is the data of a "deployments" event.
type deploymentsView struct {
	Recent []recordView `json:"recent"` // newest first
	// Hidden is the number of recent deployments that require the admin token. HiddenNewer of them are newer than the
	// selected deployment.
	Hidden      int `json:"hidden"`
	HiddenNewer int `json:"hidden_newer"`

	Selected *recordView `json:"selected,omitempty"`
	Swarms   []swarmView `json:"swarms,omitempty"` // of the first images of Selected
}

// A swarmView is the data of a "swarm" event.
type swarmView struct {
	imageapi.Swarm
	Error string `json:"error,omitempty"` // why there is no data, in deploymentsView.Swarms
	// Ready of the Counted hosts have the image. These are the numbers that p2pctl warm prints.
	Ready   int `json:"ready"`
	Counted int `json:"counted"`

	UpstreamBytes int64 `json:"upstream_bytes"`
	PeerBytes     int64 `json:"peer_bytes"`
	// Unrecorded lists the IDs of the hosts whose transfers may be missing from these totals.
	Unrecorded []string `json:"unrecorded,omitempty"`
}

// newSwarmView sums the transfers of an image. A node keeps its records in memory and only for recent layers, so they
// are incomplete if they do not account for the layers that it has. The hosts in uploadedTo, a set of IDs, may have
// received the layers without downloading them.
func newSwarmView(s imageapi.Swarm, uploadedTo map[string]bool) swarmView {
	v := swarmView{Swarm: s}
	for _, h := range s.Hosts {
		if !h.Uncounted {
			v.Counted++
			if h.Ready {
				v.Ready++
			}
		}

		var fromPeers, stored int64
		for _, bytes := range h.FromPeers {
			fromPeers += bytes
		}
		for i, l := range h.Layers {
			if l.Bytes == s.Layers[i].Size {
				stored += l.Bytes
			}
		}

		v.UpstreamBytes += h.FromUpstream
		v.PeerBytes += fromPeers

		missing := stored - fromPeers - h.FromUpstream
		hasLostRecords := missing > stored/100 && !uploadedTo[h.ID]
		if len(h.Layers) == 0 || hasLostRecords {
			v.Unrecorded = append(v.Unrecorded, h.ID)
		}
	}
	return v
}
