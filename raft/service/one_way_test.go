package service

import (
	"testing"
	"time"
)

// A server that accepts connections but cannot open any answers every probe. It can neither reach
// its replicas nor resign, so the missing heartbeats must cost it its volumes.
func TestProbesDoNotReplaceHeartbeats(t *testing.T) {
	t.Parallel()
	w, disks, all, v := mates(t, 2)
	for silence := time.Second; silence <= w.service.config.DownAfter; silence += time.Second {
		w.clock.pass(time.Second)
		w.hear(disks[0], all[0])
		want := "n2"
		if silence == w.service.config.DownAfter {
			want = "n1"
		}
		if got := w.primary(v); got != want {
			t.Fatalf("%v after the last heartbeat of n2, the primary is %s, want %s", silence, got, want)
		}
	}
	if all[1].asked.Load() == 0 {
		t.Error("n2 was never probed")
	}
	if err := w.grant(v, "n1"); err != nil {
		t.Error(err)
	}
}
