package cluster_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestVolumeAtItsLimitIsShownButIsNoFault(t *testing.T) {
	t.Parallel()
	s := start(t, "--default-replicas", "1")
	for limit, c := range map[string]struct {
		value string
		size  int
	}{"iops": {"100", 4096}, "throughput": {"5", 256 << 10}} {
		r := connect(t, s, volume(t, s, limit, "4MiB", "--"+limit, c.value))
		if said := cli(t, s, "volume", "show", limit); strings.Contains(said, "throttled") {
			t.Errorf("the volume is idle, but:\n%s", said)
		}
		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() {
			var err error
			for p := make([]byte, c.size); err == nil && ctx.Err() == nil; {
				err = r.read(0, p)
			}
			done <- err
		}()
		var said string
		shows := func(words string, args ...string) func() bool {
			return func() bool { said = cli(t, s, args...); return strings.Contains(said, words) }
		}
		testkit.Eventually(t, time.Minute, "top names the limit", shows(limit+"  (at its "+limit+" limit)", "top", "--count", "1"))
		testkit.Eventually(t, time.Minute, "volume show names the limit", shows("it runs at its "+limit+" limit", "volume", "show", limit))
		cli(t, s, "status", "--check")
		asAdvised(t, s, said, "volume set")
		if said = cli(t, s, "volume", "show", limit); strings.Contains(said, "throttled") {
			t.Errorf("the limit is lifted, but:\n%s", said)
		}
		stop()
		testkit.Check(t, <-done)
	}
}
