package checker

import (
	"fmt"
	"slices"
	"strings"
)

// instant is a logical timestamp. Every start and end of an operation has a distinct one.
type instant uint64

// entry is a write of one block that may be seen, or that a loss may bring back.
type entry struct {
	count uint64 // 0: the initial content
	prior uint64 // count of the attempt that this one resends; 0: none
	zero  bool   // reads as zeros
	begin instant
	end   instant // 0: it may still take effect
	// hidden is the instant from which new reads must not return the entry, or 0 if they may.
	hidden instant
	// settled means that not even a cache loss makes the entry visible again.
	settled bool
}

func (e *entry) ended(before instant) bool { return e.end != 0 && e.end < before }

// history is the writes of one block. Entries are in order of count.
type history struct {
	current uint64 // newest sent
	entries []entry
}

func newHistory(current uint64) *history {
	return &history{current: current, entries: []entry{{zero: true, begin: 1, end: 1}}}
}

func (h *history) add(zero bool, now instant, prior uint64) uint64 {
	h.current++
	h.entries = append(h.entries, entry{count: h.current, prior: prior, zero: zero, begin: now})
	return h.current
}

// copies visits an entry and the earlier attempts of the same write.
func (h *history) copies(e *entry, visit func(*entry)) {
	for ; e != nil; e = h.find(e.prior) {
		visit(e)
		if e.prior == 0 {
			return
		}
	}
}

// overtake hides the earlier attempts of e. Since e took effect, they either preceded it or will
// never be applied.
func (h *history) overtake(e *entry, now instant, settle bool) {
	h.copies(e, func(o *entry) {
		if o == e {
			return
		}
		if o.hidden == 0 {
			o.hidden = now
		}
		o.settled = o.settled || settle
	})
}

func (h *history) find(count uint64) *entry {
	i, ok := slices.BinarySearchFunc(h.entries, count, func(e entry, c uint64) int {
		switch {
		case e.count < c:
			return -1
		case e.count > c:
			return 1
		}
		return 0
	})
	if !ok {
		return nil
	}
	return &h.entries[i]
}

// hide ends the visibility of every entry that had ended before and is not kept.
func (h *history) hide(before, now instant, settle bool, keep func(*entry) bool) {
	for i := range h.entries {
		e := &h.entries[i]
		if !e.ended(before) || keep(e) {
			continue
		}
		if e.hidden == 0 {
			e.hidden = now
		}
		e.settled = e.settled || settle
	}
}

// returned reports whether the result of a read that started at begin is allowed. If binding is
// set, the result also restricts later reads.
func (h *history) returned(c content, begin, now instant, binding bool) bool {
	seen := func(e *entry) bool {
		if e.zero {
			return c.zero
		}
		return !c.zero && e.count == c.count
	}
	possible := slices.ContainsFunc(h.entries, func(e entry) bool {
		return seen(&e) && (e.hidden == 0 || e.hidden > begin)
	})
	if possible && binding {
		h.hide(begin, now, false, seen)
		if e := h.find(c.count); !c.zero {
			h.overtake(e, now, false)
		}
	}
	return possible
}

// prune drops entries that neither an in-flight read nor a cache loss can expose any more.
func (h *history) prune(flushed, oldestRead instant) {
	h.entries = slices.DeleteFunc(h.entries, func(e entry) bool {
		return e.hidden != 0 && e.hidden < oldestRead && (e.settled || e.hidden <= flushed)
	})
}

// lose restores the entries that were not hidden when the latest acknowledged flush began.
func (h *history) lose(flushed, now instant) {
	for i := range h.entries {
		e := &h.entries[i]
		if !e.settled && e.hidden > flushed {
			e.hidden = 0
		}
		if e.end == 0 {
			e.end = now
		}
	}
}

// allowed lists the counts that a read may return from begin on.
func (h *history) allowed(begin instant) []uint64 {
	var counts []uint64
	for _, e := range h.entries {
		if e.hidden == 0 || e.hidden > begin {
			counts = append(counts, e.count)
		}
	}
	return counts
}

// tell describes the writes that a read started at begin may return.
func (h *history) tell(begin instant) string {
	var words []string
	for _, count := range h.allowed(begin) {
		what := "write"
		switch e := h.find(count); {
		case count == 0:
			words = append(words, "zeros (never written)")
			continue
		case e.zero:
			what = "zeros of write"
		}
		words = append(words, fmt.Sprintf("%s %d", what, count))
	}
	return fmt.Sprintf("%s; the newest sent is %d", strings.Join(words, " or "), h.current)
}
