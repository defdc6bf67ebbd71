package metapb

// Text returns NAMESPACE/NAME, or "" for no claim.
func (c *Claim) Text() string {
	if c == nil {
		return ""
	}
	return c.GetNamespace() + "/" + c.GetName()
}
