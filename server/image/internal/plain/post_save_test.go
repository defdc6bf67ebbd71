package plain

import (
	"slices"
	"testing"
)

func TestOneGoroutineSavesWhileAnotherCollects(t *testing.T) {
	var q saveQueue
	first, second, third := new(posted), new(posted), new(posted)
	expect := func(what string, got []*posted, want ...*posted) {
		t.Helper()
		if !slices.Equal(got, want) {
			t.Fatalf("%s: %d writes, want %d others", what, len(got), len(want))
		}
	}
	q.put(first)
	_, batch := q.collect(nil)
	expect("the first collector saves", batch, first)

	q.put(second)
	unread, batch := q.collect(nil)
	expect("the second collector reads", unread, second)
	expect("the second collector saves", batch)
	q.collect(unread)
	expect("the saver continues with", q.take(), second)

	q.put(third)
	unread, batch = q.collect(nil)
	expect("a collector beside the second batch saves", batch)
	expect("the saver ends with", q.take())
	_, batch = q.collect(unread)
	expect("the collector takes over", batch, third)
}
