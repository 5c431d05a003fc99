package record

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// The functions in this file record what operators and keep rules have done to a tag (ADR 46).

// PollKey returns the key of the latest poll of the tag k. It has the form of a repository link, so that servers
// replicate it but never list it as an image.
func PollKey(k Key) Key {
	name := oci.Image{Repository: k.Repo, Tag: k.Ref.Tag}.String()
	return BlobKey(oci.TagPolls(), oci.FromBytes(oci.SHA256, []byte(name)))
}

// NotePoll stores a poll of the tag k so that it just outranks the entries in known. With the current time as its
// stamp, a fast clock would also override later pulls. Only a server may call NotePoll.
func (c *Cache) NotePoll(k Key, poll Entry, known []Entry) {
	var stamp int64
	for _, e := range known {
		stamp = max(stamp, e.stamp)
	}
	c.replace(PollKey(k), poll.withStamp(stamp+2)) // leave room for the stamp of a poll that NotePin has withdrawn
}

// NoteWarm expires the entries of image.Tag, and caches image.Digest as a Warmed entry for use during an outage. It
// keeps the entries that are newer than at, which must come from a server's clock.
func (c *Cache) NoteWarm(image oci.Image, at time.Time) {
	all := ManifestKey(image.Repository, oci.Reference{Tag: image.Tag}, nil)
	for k, e := range c.Classes(image.Repository, image.Tag) {
		switch {
		case e.at.After(at):
		case e.Digest == image.Digest && e.HasContent(), e.StampTime().After(at): // keep as a fallback for outages
			c.Set(k, e.expire())
		case k != all:
			c.Remove(k)
		}
	}

	if e, _ := c.Get(all); !e.StampTime().After(at) {
		warmed := Entry{Digest: image.Digest, kind: Warmed, access: Access{Private: true}, at: at}
		c.Set(all, warmed.withStamp(at.UnixNano()).expire())
	}
}

// NoteWarmedIsPrivate turns the Warmed entry for the tag k into an ordinary entry with the type and size of manifest.
// It then stays private, even if the manifest becomes public.
func (c *Cache) NoteWarmedIsPrivate(k Key, warmed, manifest Entry) {
	private := warmed
	private.kind = Found
	private.MediaType = manifest.MediaType
	private.Size = manifest.Size
	c.Set(k, c.stampAfter(private, warmed))
}

// NotePin records that image.Tag has been pinned to image.Digest. It withdraws the tag's entries and poll if they have
// another digest, because the pin may have rolled that version back. A server replaces them with Pinned entries.
func (c *Cache) NotePin(image oci.Image) {
	all := ManifestKey(image.Repository, oci.Reference{Tag: image.Tag}, nil)
	classes := c.Classes(image.Repository, image.Tag)
	classes[all], _ = c.Get(all)
	for k, e := range classes {
		switch {
		case e.Digest == image.Digest:
			c.Set(k, e.expire())
		case c.cfg.Server: // a gone entry wins a tie, so the mark outranks e but not a later poll
			mark := Entry{Digest: image.Digest, kind: Pinned, at: time.Now()}
			c.replace(k, mark.withStamp(max(e.stamp, 1)))
		default:
			c.Remove(k)
		}
	}

	if poll, _ := c.Get(PollKey(all)); poll.HasContent() && poll.Digest != image.Digest {
		c.replace(PollKey(all), NewWithdrawn(poll.at).withStamp(poll.stamp+1))
	}
}

// NotePinnedIsRejected records that the upstream has rejected the tag k, whose entry is the Pinned entry mark. The mark
// keeps its digest, but now outranks earlier polls.
func (c *Cache) NotePinnedIsRejected(k Key, mark Entry) {
	c.replace(k, mark.withStamp(max(mark.stamp, time.Now().UnixNano())))
}
