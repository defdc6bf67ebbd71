package app

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestErrorCodeAssumesTheLeast(t *testing.T) {
	for want, err := range map[string]error{
		"outcome_unknown": errors.Join(context.DeadlineExceeded, block.ErrUnknown),
		"timeout":         errors.Join(block.ErrUnavailable, context.DeadlineExceeded),
		"failed":          errors.New("no sentinel"),
	} {
		if got := errorCode(err); got != want {
			t.Errorf("%v: got %s, want %s", err, got, want)
		}
	}
}

func TestLocalTimeoutDoesNotBlameServers(t *testing.T) {
	a := &App{Servers: "n1:7400", Timeout: time.Second}
	if got := a.ErrorMessage(fmt.Errorf("nbd driver: %w", context.DeadlineExceeded)); strings.Contains(got, a.Servers) || !strings.Contains(got, "nbd driver") {
		t.Errorf("a stuck driver: %s", got)
	}
	if got := a.ErrorMessage(metapb.FromStatus(metapb.ToStatus(context.DeadlineExceeded))); !strings.Contains(got, a.Servers) {
		t.Errorf("a silent server: %s", got)
	}
}

func TestVolumeSize(t *testing.T) {
	for _, c := range []struct {
		in   string
		want int64
		err  string
	}{
		{in: "500M", want: 500002816}, // with a unit: rounded up
		{in: "10GiB", want: 10 << 30},
		{in: "1B", want: 4096},
		{in: "4096", want: 4096}, // a number of bytes: exact
		{in: "1000", err: "not a multiple of 4096 bytes; the next is 4096"},
		{in: "0", err: "must be positive"},
		{in: "0GiB", err: "must be positive"},
		{in: "65TiB", err: "largest volume is 64TiB"},
		{in: "8191PiB", err: "largest volume is 64TiB"},
	} {
		var got int64
		err := SizeFlag(&got, ParseVolumeSize).Set(c.in)
		if c.err == "" && (err != nil || got != c.want) {
			t.Errorf("%q: got %d, %v; want %d", c.in, got, err, c.want)
		}
		if c.err != "" && (err == nil || !strings.Contains(err.Error(), c.err)) {
			t.Errorf("%q: got %d, %v; want an error saying %q", c.in, got, err, c.err)
		}
	}
}

func FuzzLifetime(f *testing.F) {
	for _, s := range []string{"90d", "5s", "36h", "0d", "-1h", "1.5d", "65535d", "999999d", "d"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		var parsed, again time.Duration
		if LifetimeFlag(&parsed).Set(s) != nil {
			return
		}
		if err := LifetimeFlag(&again).Set(units.FormatDuration(parsed)); err != nil || parsed <= 0 || again != parsed {
			t.Errorf("%q is %v, which reads back as %v, %v", s, parsed, again, err)
		}
	})
}
