package device

import "testing"

// The space has no directory, so a query of the file system would panic.
func TestTryTakeTrustsAnEstimateBriefly(t *testing.T) {
	const mib = 1 << 20
	for available, want := range map[int64]int{-mib: 0, mib: 0, 171 * mib: 10, 1700 * mib: 64, 1 << 40: 64} {
		var s space
		s.available.Store(available)
		writes := 0
		for ; s.TryTake(mib); writes++ {
			s.Give(mib, true)
		}
		if writes != want || s.held.Load() != 0 {
			t.Errorf("%d bytes available: %d writes, want %d; %d bytes held", available, writes, want, s.held.Load())
		}
	}
}
