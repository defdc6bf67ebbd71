package device

import "testing"

func TestDurableWritesAreBounded(t *testing.T) {
	q := newSyncQueue()
	for n := range maxPending + 2 {
		if q.BeginDurable() != (n < maxPending) {
			t.Fatalf("write %d: the limit is not %d", n, maxPending)
		}
	}
	if q.EndSync(false); q.Congested() || !q.BeginDurable() {
		t.Error("a failed write counts as progress, or has kept its place")
	}
}
