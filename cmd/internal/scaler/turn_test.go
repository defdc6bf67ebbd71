package scaler

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
)

func TestTurnToStop(t *testing.T) {
	for name, c := range map[string]struct {
		replicas    int
		pods, waits string // for pod 2
	}{
		"rolling update":        {3, "a b c~", ""},
		"rollback in an update": {3, "a b? c~", "pod s-1 is not ready"},
		"deleted together":      {3, "a~ b c~", "pod s-0 is not ready"},
		"lowest of several":     {2, "a b c~ d~", ""},
		"scaling down":          {2, "a - c~", ""},
		"shutdown":              {0, "a~ b~ c~", ""},
		"failed probe":          {3, "a b? c", ""},
	} {
		w := newWorld(t, c.replicas, "", c.pods)
		if got := testkit.Must(delay(t.Context(), w.scaler.API, w.scaler.Target, 2)); got != c.waits {
			t.Errorf("%s: waits for %q, want %q", name, got, c.waits)
		}
	}
}

func TestTurnWithoutPermissions(t *testing.T) {
	for path, waits := range map[string]bool{podsPath: true, setPath: false} {
		w := newWorld(t, 3, "", "a b c~")
		w.Fail(path)
		if why, err := delay(t.Context(), w.scaler.API, w.scaler.Target, 2); (why != "") != waits || (err == nil) != waits {
			t.Errorf("without %s: %q, %v", path, why, err)
		}
	}
}

func TestTurnOfAForeignPod(t *testing.T) {
	for _, pod := range []string{"", "2", "t-2", "s-", "s--1", "s-99999999"} {
		if err := AwaitTurn(t.Context(), nil, Target{"ns", "s"}, pod); !errors.Is(err, block.ErrInvalid) {
			t.Errorf("%q: %v", pod, err)
		}
	}
}
