package nbd

import "time"

// awaitHandshakeSlot holds up accepting while all slots for half-open connections are taken by
// recent clients. A burst of clients then waits in the listen queue, and none is pushed out. Once
// the oldest has used a tenth of its time, they count as a flood until half of the slots are free.
func (s *Server) awaitHandshakeSlot() {
	for s.busyWithHandshakes() {
		time.Sleep(time.Millisecond)
	}
}

func (s *Server) busyWithHandshakes() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := len(s.halfOpen); n < s.cfg.MaxHandshakes {
		s.flooded = s.flooded && n > s.cfg.MaxHandshakes/2
		return false
	}
	s.flooded = s.flooded || s.now()-s.halfOpen[0].acceptedAt >= s.cfg.HandshakeTimeout/10
	return !s.flooded && !s.closing
}
