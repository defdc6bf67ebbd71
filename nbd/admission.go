package nbd

import "time"

// awaitHandshakeSlot delays accepting while recent clients occupy all handshake slots, so that a
// burst waits in the listen queue and no client is evicted. Once the oldest has used a tenth of its
// timeout, the server assumes a flood and evicts without delay until half of the slots are free.
func (s *Server) awaitHandshakeSlot() {
	for s.busyWithHandshakes() {
		time.Sleep(time.Millisecond)
	}
}

func (s *Server) busyWithHandshakes() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := s.halfOpen.Len(); n < s.cfg.MaxHandshakes {
		s.flooded = s.flooded && n > s.cfg.MaxHandshakes/2
		return false
	}
	_, accepted := s.halfOpen.Next()
	s.flooded = s.flooded || time.Since(accepted) >= s.cfg.HandshakeTimeout/10
	return !s.flooded && !s.closing
}
