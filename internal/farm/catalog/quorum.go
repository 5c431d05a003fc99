package catalog

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// Servers returns the IDs of the servers in Raft's configuration, voters and non-voters. It does not block.
func (c *Catalog) Servers() []string {
	var ids []string
	for _, s := range c.route().servers {
		ids = append(ids, s.GetNode())
	}
	return ids
}

// Ready returns nil when the next server may be stopped, as far as the catalog is concerned. It does not block.
func (c *Catalog) Ready() error {
	if state := c.Status().State; state != Voter && state != NonVoter {
		return fmt.Errorf("catalog: %s", state)
	}
	return nil
}

// CanLose returns nil if the live voters other than id are a quorum. Draining servers do not count. It does not block.
func (c *Catalog) CanLose(id string) error {
	voters := c.Status().Voters
	left := 0
	for _, v := range voters {
		m, _ := c.parts.Farm.Member(v.Node)
		if v.Node != id && v.Alive && m.State != member.Draining {
			left++
		}
	}
	if left <= len(voters)/2 {
		return fmt.Errorf("the catalog would lose its quorum: only %d of its %d voters would be left", left, len(voters))
	}
	return nil
}

// SetAside makes the node whose closed catalog is in dir start without a catalog. Restore can still use the old one.
func SetAside(dir string) error {
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err := os.RemoveAll(dir + ".old"); err != nil {
		return fmt.Errorf("set the catalog aside: %w", err)
	}
	return os.Rename(dir, dir+".old")
}
