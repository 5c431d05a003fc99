package catalog

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"github.com/pullonce/pullonce/internal/hosted/access"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// userStamp returns a number that changes with the password of a user. It reveals nothing, because the password's hash has a secret salt.
func userStamp(user Setting) uint32 {
	sum := sha256.Sum256(append([]byte(user.Key), user.Value...))
	return binary.BigEndian.Uint32(sum[:])
}

// grantStamps returns the stamps of the settings in v that a Grant depends on: the rights, and the password of user. It leaves out
// settings that do not exist. The stamp of the rights is their log index, because a hash would confirm guessed names of users.
func grantStamps(v View, user string) []uint32 {
	var stamps []uint32
	if rights, ok := v.SettingAt(access.RightsKey); ok {
		stamps = append(stamps, uint32(rights.Index))
	}
	if hash, ok := v.SettingAt(access.UserKeys + user); ok {
		stamps = append(stamps, userStamp(hash))
	}
	return stamps
}

// updateStamps records the newest stamps of the rights and of all users, from this node's replica or from the replies of trusted nodes.
// Only one goroutine calls it.
func (c *Catalog) updateStamps() {
	id, r := c.local.state()
	newest := c.stamps.Load()
	if newest.GetCatalog() != id.Catalog {
		newest = nil
	}
	for _, reply := range c.members.recentReplies() {
		if s := reply.GetStamps(); s.GetCatalog() == id.Catalog && s.GetIndex() > newest.GetIndex() {
			newest = s
		}
	}
	if r != nil && r.catalog == id.Catalog {
		if v := r.machine.View(); v.Index() > newest.GetIndex() {
			newest = &catalogpb.Stamps{Catalog: id.Catalog, Index: v.Index(), Stamps: grantStamps(v, "")}
			for user := range v.Settings(access.UserKeys, "") {
				newest.Stamps = append(newest.Stamps, userStamp(user))
			}
		}
	}
	if newest != nil {
		c.stamps.Store(newest)
	}
}

// IsOutdated reports whether this node has heard that the rights, or the user of g, have changed since a voter gave g. It reports false
// for a Grant from a voter of v0.1.0. It does not block.
func (c *Catalog) IsOutdated(g *access.Grant) bool {
	newest := c.stamps.Load()
	if newest == nil || newest.GetCatalog() != c.ID() || g.Basis.Catalog == newest.GetCatalog() && g.Basis.Index > newest.GetIndex() {
		return false
	}
	return slices.ContainsFunc(g.Basis.Stamps, func(stamp uint32) bool { return !slices.Contains(newest.GetStamps(), stamp) })
}
