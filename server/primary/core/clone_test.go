package core

import "testing"

// A source that succeeds while its group fails must not return to the shortest pause.
func TestPauseLimitGrowsWithAGroupsAttempts(t *testing.T) {
	var k clone
	member := PendingClone{Grouped: true}
	for attempt, doublings := range []int{0, 1, 2, 3, 3} {
		k.begin(member)
		if got, want := k.pauseLimit(), clonePauseTicks<<doublings; got != want {
			t.Errorf("attempt %d may pause for %d ticks, want %d", attempt, got, want)
		}
		member.Generation = k.next.Generation // TakeClone
	}
}
