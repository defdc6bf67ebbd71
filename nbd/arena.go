package nbd

import (
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/buffer"
)

const (
	// chunkSize is the size of a connection's read buffer and of an arena, in bytes.
	chunkSize = 256 << 10
	maxSmall  = 32 << 10 // the largest read that is copied into an arena
	maxArenas = 8        // per connection; a slow read keeps its arena alive
)

// arenas are the buffers that hold a connection's replies contiguously, so that replies which
// complete in order leave in one write. The connection's mu guards them.
type arenas struct {
	pools  *buffer.Pools
	memory *budget.Share

	current *buffer.Buffer // or nil
	live    int
	grants  []budget.Grant // the memory of all live arenas but one
}

// reserve gives r n bytes of the current arena. It returns false if no arena has room.
func (s *arenas) reserve(r *request, n int) bool {
	if (s.current == nil || s.current.Used+n > len(s.current.Data)) && !s.renew() {
		return false
	}
	a := s.current
	r.arena, r.at = a, a.Used
	a.Used += n
	a.Refs++
	return true
}

// renew starts a new current arena. It returns false if maxArenas are in use, or if the budget has
// no memory for one more. The first is not counted.
func (s *arenas) renew() bool {
	if s.live >= maxArenas {
		return false
	}
	if s.retire(); s.live > 0 {
		taken, ok := s.memory.Try(chunkSize)
		if !ok {
			return false
		}
		s.grants = append(s.grants, taken)
	}
	s.current = s.pools.Get(chunkSize)
	s.live++
	return true
}

// retire stops allocating from the current arena, which is freed with its last reply.
func (s *arenas) retire() {
	a := s.current
	s.current = nil
	if a != nil && a.Refs == 0 {
		s.free(a)
	}
}

func (s *arenas) free(a *buffer.Buffer) {
	s.pools.Put(a)
	if s.live--; s.live > 0 {
		s.grants[s.live-1].Release()
		s.grants = s.grants[:s.live-1]
	}
}

// release drops a reply's reference to its arena. An idle connection keeps no empty arena.
func (s *arenas) release(a *buffer.Buffer, idle bool) {
	a.Refs--
	switch {
	case a.Refs > 0:
	case a == s.current && idle:
		s.retire()
	case a == s.current:
		a.Used = 0
	default:
		s.free(a)
	}
}
