package storagenode

import (
	"runtime"
	"testing"
	"time"
)

func TestShortageNeedsALastingCause(t *testing.T) {
	all := float64(runtime.GOMAXPROCS(0))
	for name, c := range map[string]struct {
		running, waiting float64 // in cores
		saturated        bool
		lasts            time.Duration
		short            bool
	}{
		"idle":                   {0, 0, false, time.Hour, false},
		"busy":                   {0.8 * all, 0.1, false, time.Hour, false},
		"all cores":              {all, 0, false, shortagePeriod, true},
		"a burst":                {all, 0, true, shortagePeriod / 2, false},
		"busy neighbours":        {0.5, 0.5, false, shortagePeriod, true},
		"idle beside neighbours": {0.02, 0.6, false, time.Hour, false},
		"a full network":         {0.1, 0, true, shortagePeriod, true},
	} {
		var times threadTimes
		var saturated bool
		m := &shortageMeter{times: func() threadTimes { return times }, saturated: func() bool { return saturated }}
		now := time.Now()
		pass := func(d time.Duration, running, waiting float64) (short bool) {
			for range d / time.Second {
				times.running += time.Duration(running * float64(time.Second))
				times.waiting += time.Duration(waiting * float64(time.Second))
				now = now.Add(time.Second)
				short = m.short(now)
			}
			return short
		}
		m.short(now)
		saturated = c.saturated
		pass(c.lasts, c.running, c.waiting)
		saturated = false
		if soon, later := pass(shortageMemory-time.Second, 0, 0), pass(time.Second, 0, 0); soon != c.short || later {
			t.Errorf("%s: short within the hour: %t, and after it: %t", name, soon, later)
		}
	}
}

func TestReturningShortageIsRememberedLonger(t *testing.T) {
	m := &shortageMeter{until: time.Now()}
	for _, c := range []struct {
		after time.Duration
		hours float64
	}{
		{2 * time.Hour, 1}, {-time.Minute, 1}, {shortagePeriod, 2}, {shortagePeriod, 4}, {shortagePeriod, 8}, {shortagePeriod, 16},
		{shortagePeriod, 24}, {2 * time.Hour, 1},
	} {
		now := m.until.Add(c.after)
		if m.note(now); m.until.Sub(now).Hours() != c.hours {
			t.Errorf("%v after the last one, it lasts %v, want %v hours", c.after, m.until.Sub(now), c.hours)
		}
	}
}

func TestOwnThreadsHaveRun(t *testing.T) {
	if times := ownThreadTimes(); times.running <= 0 {
		t.Errorf("got %+v", times)
	}
}
