package metapb

// Succeeded reports whether every consumer is known to have written out its cache.
func (x *Flush) Succeeded() bool { return x != nil && x.Problem == "" }
