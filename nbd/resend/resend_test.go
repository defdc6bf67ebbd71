package resend_test

import (
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/resend"
)

func answer(generation block.Generation, streams uint64, writerAge time.Duration) block.Info {
	return block.Info{Served: block.Served{Generation: generation}, Census: block.Census{Streams: streams, WriterAge: writerAge}}
}

func TestReopen(t *testing.T) {
	const now, write = 100, 90
	for name, c := range map[string]struct {
		first, next block.Info
		oldestWrite time.Duration
		failed      bool
		doubt       bool
		err         error
	}{
		"no new stream":               {answer(1, 2, 0), answer(1, 2, 0), write, true, false, nil},
		"a new stream":                {answer(1, 2, 0), answer(1, 3, 0), write, true, true, nil},
		"a new primary":               {answer(1, 2, 0), answer(2, 2, 0), write, true, true, nil},
		"a primary without a census":  {answer(1, 0, 0), answer(1, 0, 0), write, true, true, nil},
		"a writer after the write":    {answer(1, 2, 0), answer(1, 3, 9), write, true, true, resend.ErrSuperseded},
		"a writer before the write":   {answer(1, 2, 0), answer(1, 3, 10), write, true, true, nil},
		"a writer, but no write":      {answer(1, 2, 0), answer(1, 3, 1), now, true, true, nil},
		"a writer, but no lost touch": {answer(1, 2, 0), answer(1, 3, 9), write, false, true, nil},
	} {
		var g resend.Guard
		g.Open(c.first)
		if err := g.Reopen(c.next, now, c.oldestWrite, c.failed); !errors.Is(err, c.err) || g.InDoubt() != c.doubt {
			t.Errorf("%s: %v, doubt %t", name, err, g.InDoubt())
		}
	}
}

func TestDoubtLastsUntilConfirmed(t *testing.T) {
	var g resend.Guard
	g.Open(answer(1, 1, 0))
	for range 2 {
		if err := g.Reopen(answer(1, 2, 0), 100, 100, false); err != nil || !g.InDoubt() {
			t.Fatalf("%v, doubt %t", err, g.InDoubt())
		}
	}
	if g.Confirm(); g.InDoubt() {
		t.Error("a confirmed stream is in doubt")
	}
}

// The newer connection writes just after the failover, so the resent write is handed back.
func TestFailureIsRemembered(t *testing.T) {
	var g resend.Guard
	g.Open(answer(1, 1, 0))
	if err := g.Reopen(answer(1, 2, 0), 100, 50, true); err != nil {
		t.Fatal(err)
	}
	if err := g.Reopen(answer(1, 2, 30), 110, 50, false); !errors.Is(err, resend.ErrSuperseded) {
		t.Errorf("a write from before the failure: %v", err)
	}
	if err := g.Reopen(answer(1, 3, 5), 120, 105, false); err != nil {
		t.Errorf("a write from after the failure: %v", err)
	}
}
