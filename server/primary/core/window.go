package core

import "github.com/gabion-storage/gabion/internal/block"

// window is the part of a range that a read or a repair works on next. It is the whole range until
// that fails in a way that may be local to some blocks. Then it halves with each failure and
// doubles with each success, so the cost depends on the damage and not on the length of the range.
type window struct {
	off, end int64
	limit    int64 // the end of the whole range
}

func wholeRange(off, end int64) window { return window{off: off, end: end, limit: end} }

// blocks is how many blocks the window touches.
func (w *window) blocks() int64 { return (w.end-1)/block.LockGrain - w.off/block.LockGrain + 1 }

// shrink keeps the first half of the window. It reports false for a single block.
func (w *window) shrink() bool {
	if w.blocks() < 2 {
		return false
	}
	w.end = (w.off/block.LockGrain + w.blocks()/2) * block.LockGrain
	return true
}

// advance moves past the window. It reports false at the end of the range.
func (w *window) advance() bool {
	if w.end == w.limit {
		return false
	}
	w.off, w.end = w.end, min(w.limit, w.end+2*w.blocks()*block.LockGrain)
	return true
}
