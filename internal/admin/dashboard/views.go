package dashboard

// The types in this file are the data of the events. They add the verdicts that p2pctl prints to the documents of the
// API, so that the page only has to display them. Each is derived from data that the viewer is allowed to see.

import (
	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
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
	// Latest is the repository and digest of the most recent deployment among Images.
	Latest oci.Image `json:"latest,omitzero"`
}

func (d *Dashboard) newListView(l imageapi.Listing) listView {
	return listView{Listing: l, States: l.States(), Latest: latest(l.Images, d.startTimes())}
}

// A swarmView is the data of a "swarm" event.
type swarmView struct {
	imageapi.Swarm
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
