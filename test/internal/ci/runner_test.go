package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// simulate runs a plan on a fake clock, on which each estimated second takes the given time.
func simulate(t *testing.T, p plan, second time.Duration, failing string) (r *runner, log string, took seconds) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		r = &runner{plan: p, out: &out, began: time.Now().Add(-time.Duration(prelude) * second)}
		r.execute = func(ctx context.Context, j job) ([]byte, error) {
			select {
			case <-ctx.Done():
			case <-time.After(time.Duration(j.cost()) * second):
			}
			if j.tier.name == failing {
				return nil, errors.New("exit status 2")
			}
			return nil, ctx.Err()
		}
		err := r.run(t.Context())
		if (err != nil) != (failing != "") {
			t.Errorf("the run returned %v, and the failing tier is %q", err, failing)
		}
		log, took = fmt.Sprintln(&out, err), since(r.began)
	})
	return r, log, took
}

func TestRunner(t *testing.T) {
	const slow = 1500 * time.Millisecond
	for name, c := range map[string]struct {
		history                       string
		second                        time.Duration
		failing, passed, omitted, log string
	}{
		"on time": {history: "a/x c/x", second: time.Second, passed: "[lint a c]", omitted: "[test/b TestB]"},
		"slow, with the important tier last": {history: "a/x c/x c/y", second: slow, passed: "[lint c]",
			log: "dropped for lack of time: a "},
		"slow, with a changed test": {history: "a/x c/x test/c/x_test.go", second: slow, passed: "[lint a c:TestX]",
			omitted: "[test/b TestB test/c TestY]"},
		"slow, with named tiers": {history: "@a @c", second: slow, passed: "[lint a c]"},
		"very slow":              {history: "@a huge/x", second: time.Minute, passed: "[lint race:huge]"},
		"prerequisite":           {history: "d/x", second: time.Second, passed: "[lint build d]"},
		"failure":                {history: "@a @c", second: time.Second, failing: "a", passed: "[lint]", log: "CI-Tier: a\n"},
		"background failure":     {history: "@a @c", second: time.Second, failing: "lint", passed: "[a]", log: "CI-Tier: lint\n"},
		"failed prerequisite":    {history: "@d", second: time.Second, failing: "build", passed: "[lint]", log: "CI-Tier: d\n"},
		"failure ends the background": {history: "locks/x", second: time.Second, failing: "race", passed: "[]",
			log: "CI-Tier: race:locks\n"},
	} {
		p := testkit.Must(newPlan(smallTable(), history(c.history), "", 1))
		r, log, _ := simulate(t, p, c.second, c.failing)
		omitted := fmt.Sprint(p.tiers.omitted(r.started))
		if fmt.Sprint(r.passed) != c.passed || c.omitted != "" && omitted != c.omitted || !strings.Contains(log, c.log) {
			t.Errorf("%s: passed %v and omitted %s, want %+v\n%s", name, r.passed, omitted, c, log)
		}
	}
}

func TestLargeBatchEndsInTime(t *testing.T) {
	batch := history("server/image/x.go server/replica/x.go server/primary/x.go raft/service/x.go test/chaos/x.go")
	p := testkit.Must(newPlan(realTable(), batch, "", 1))
	for _, second := range []time.Duration{time.Second, 1300 * time.Millisecond, 2 * time.Second} {
		r, log, took := simulate(t, p, second, "")
		if took > goal || !slices.ContainsFunc(r.passed, func(j job) bool { return j.tier.name == "race" }) ||
			second == time.Second && strings.Contains(log, "dropped") {
			t.Errorf("at %v for each second, the run took %d s:\n%s", second, took, log)
		}
	}
}
