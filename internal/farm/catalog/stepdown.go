package catalog

// IsVoter reports whether this node keeps a replica that votes.
func (c *Catalog) IsVoter() bool {
	r := c.local.current()
	return r != nil && r.votes()
}

// StepDown transfers the leadership to another voter if this node leads. Call it before the node stops answering calls, so that
// writes of other nodes do not wait for an election. It returns when the transfer has ended or failed.
func (c *Catalog) StepDown() {
	if r := c.local.current(); r != nil {
		r.stepDown()
	}
}
