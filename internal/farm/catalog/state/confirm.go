package state

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
)

// NodeNotes are the recovery notes that one node keeps.
type NodeNotes struct {
	Node    string
	Trusted bool // the node has the right to vote
	Entries []NoteEntry
}

// An Unconfirmed is a manifest, or a tag of it, that no trusted node and too few others have a note about.
type Unconfirmed struct {
	Node       string
	Repository string
	Digest     oci.Digest
	Tag        string // "" for the manifest itself
}

// enoughOrdinary is how many ordinary members together are believed. Two may be in the hands of one attacker.
const enoughOrdinary = 3

// maxOrdinaryLead is how far ordinary members can raise the log index above those of trusted nodes. It leaves room for many
// replacements of the catalog, on both sides: see skippedIndexes and maxIndex.
const maxOrdinaryLead = 1 << 48

// confirm returns the entries of all notes that a trusted node has. Of manifests and tags that no trusted node knows, it also
// returns those that enoughOrdinary others agree on. Fewer may have forged their notes. unconfirmed has the manifests and tags
// that were left out, but no deletions.
//
// A forged entry with a high log index would replace newer ones. So confirm lowers each index to the highest one that a trusted
// node, or enoughOrdinary others, have reached. The others count only up to maxOrdinaryLead.
func confirm(nodes []NodeNotes) (confirmed []NoteEntry, unconfirmed []Unconfirmed) {
	nodes = onePerNode(nodes)
	votes := claimVotes{votes: map[string][]claimVote{}, known: map[string]bool{}}
	for _, n := range nodes {
		for _, c := range n.Entries {
			votes.add(n, c)
			if n.Trusted {
				votes.trustedIndex = max(votes.trustedIndex, c.latest())
			}
		}
	}
	for _, n := range nodes {
		for _, c := range n.Entries {
			index, ok := votes.confirmed(manifestClaim(c), manifestName(c), position(c.Index, false))
			if !ok {
				if !c.Gone {
					unconfirmed = append(unconfirmed, unconfirmedOf(n.Node, c)...)
				}
				continue
			}
			kept := c
			kept.Index, kept.Tags = index/2, nil
			asOf, _ := votes.confirmed(asOfClaim(c), manifestName(c), position(c.AsOf, false))
			kept.AsOf = asOf / 2
			for _, t := range c.Tags {
				at, ok := votes.confirmed(tagClaim(c, t), tagName(c, t), position(t.Index, t.Base))
				if !ok {
					if !t.Gone {
						unconfirmed = append(unconfirmed, Unconfirmed{n.Node, c.Repository, c.Descriptor.Digest, t.Name})
					}
					continue
				}
				if !n.Trusted && votes.known[tagName(c, t)] { // another AsOf or Base would revive a tag from an old note
					continue
				}
				t.Index, t.Base = at/2, at%2 == 1
				kept.Tags = append(kept.Tags, t)
			}
			confirmed = append(confirmed, kept)
		}
	}
	return confirmed, unconfirmed
}

// onePerNode merges the notes of each node, so that no node confirms its own claims. The result is sorted by node.
func onePerNode(nodes []NodeNotes) []NodeNotes {
	nodes = slices.Clone(nodes)
	slices.SortStableFunc(nodes, func(a, b NodeNotes) int { return cmp.Compare(a.Node, b.Node) })
	merged := nodes[:0]
	for _, n := range nodes {
		if last := len(merged) - 1; last >= 0 && merged[last].Node == n.Node {
			merged[last].Entries = slices.Concat(merged[last].Entries, n.Entries)
			continue
		}
		merged = append(merged, n)
	}
	for i := range merged {
		merged[i].Entries = MergeEntries(merged[i].Entries, nil)
	}
	return merged
}

// unconfirmedOf returns the manifest of c and the tags that point to it.
func unconfirmedOf(node string, c NoteEntry) []Unconfirmed {
	all := []Unconfirmed{{node, c.Repository, c.Descriptor.Digest, ""}}
	for _, t := range c.Tags {
		if !t.Gone {
			all = append(all, Unconfirmed{node, c.Repository, c.Descriptor.Digest, t.Name})
		}
	}
	return all
}

// position returns a number that orders entries by age. An entry that was written before its command (NoteTag.Base) is newer
// than the others with its index.
func position(index uint64, base bool) uint64 { return 2*index + uint64(b2i(base)) }

// claimVotes has a vote of each node that makes a claim: that a repository has a manifest, that the manifest was deleted, or that a
// tag points to it.
type claimVotes struct {
	votes map[string][]claimVote // by the claim
	known map[string]bool        // names of the manifests and tags about which trusted nodes make claims

	trustedIndex uint64 // the highest log index in the entries of trusted nodes
}

// A claimVote is the position of a node's entry, and whether the node is trusted.
type claimVote struct {
	position uint64
	trusted  bool
}

// add adds a vote of the node n for each claim in its entry c: the manifest, the completeness of its tags, and each tag. If n is
// trusted, add marks these names as known, so that only trusted votes count for them.
func (v claimVotes) add(n NodeNotes, c NoteEntry) {
	vote := func(claim, name string, position uint64) {
		v.votes[claim] = append(v.votes[claim], claimVote{position, n.Trusted})
		v.known[name] = v.known[name] || n.Trusted
	}
	vote(manifestClaim(c), manifestName(c), position(c.Index, false))
	vote(asOfClaim(c), manifestName(c), position(c.AsOf, false))
	for _, t := range c.Tags {
		vote(tagClaim(c, t), tagName(c, t), position(t.Index, t.Base))
	}
}

// confirmed returns the highest position, at most limit, for which a trusted node has a vote with this position or a higher one. If
// no trusted node knows the name that the claim is about, the votes of enoughOrdinary others count as well. ok is false when there
// is no such position.
func (v claimVotes) confirmed(claim, name string, limit uint64) (at uint64, ok bool) {
	votes := v.votes[claim]
	slices.SortFunc(votes, func(a, b claimVote) int { return cmp.Compare(b.position, a.position) })
	for i, vote := range votes {
		if vote.trusted || i+1 >= enoughOrdinary && !v.known[name] {
			return min(limit, vote.position, position(v.trustedIndex+maxOrdinaryLead, false)), true
		}
	}
	return 0, false
}

// manifestName returns the key of a manifest in claimVotes.known.
func manifestName(c NoteEntry) string { return c.Repository + "@" + c.Descriptor.Digest.String() }

// tagName returns the key of a tag in claimVotes.known.
func tagName(c NoteEntry, t NoteTag) string { return c.Repository + ":" + t.Name }

// manifestClaim names the claim that a repository has a manifest with this description, or that it was deleted.
func manifestClaim(c NoteEntry) string {
	if c.Gone {
		return fmt.Sprintf("gone %s %s", c.Repository, c.Descriptor.Digest)
	}
	return fmt.Sprintf("manifest %s %s", c.Repository, marshal(noteManifest(c)))
}

// asOfClaim names the claim that an entry has all tags of its manifest (NoteEntry.AsOf).
func asOfClaim(c NoteEntry) string {
	return fmt.Sprintf("complete %s %s", c.Repository, c.Descriptor.Digest)
}

// tagClaim names the claim that the tag t points to the manifest of c, or that it was deleted.
func tagClaim(c NoteEntry, t NoteTag) string {
	return fmt.Sprintf("tag %t %s %s %s", t.Gone, c.Repository, c.Descriptor.Digest, t.Name)
}

// RebuildBytes estimates the memory that Rebuild needs for entries. That can be hundreds of times the size of their note.
func RebuildBytes(entries []NoteEntry) (bytes int) {
	const claimBytes = 1 << 10 // the keys and votes of one manifest or tag, without its repository
	for _, c := range entries {
		bytes += c.unsharedBytes() + (1+len(c.Tags))*(claimBytes+3*len(c.Repository))
	}
	return bytes
}
