package relay

// SetKeyLimit sets the bytes after which a TLS connection is replaced, before the first Open.
func (e *Exports) SetKeyLimit(bytes int64) { e.keyLimit = bytes }
