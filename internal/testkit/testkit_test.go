package testkit

import (
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
)

// recorder notes how a test ends.
type recorder struct {
	testing.TB
	outcome string
}

func (r *recorder) end(outcome string) { r.outcome = outcome; runtime.Goexit() }

func (r *recorder) Fatal(args ...any)                 { r.end("failed: " + fmt.Sprint(args...)) }
func (r *recorder) Fatalf(format string, args ...any) { r.Fatal(fmt.Sprintf(format, args...)) }
func (r *recorder) Skip(...any)                       { r.end("skipped") }

func expect(t *testing.T, want string, test func(testing.TB)) {
	t.Helper()
	r, done := &recorder{TB: t, outcome: "passed"}, make(chan struct{})
	go func() {
		defer close(done)
		test(r)
	}()
	if <-done; r.outcome != want {
		t.Errorf("got %q, want %q", r.outcome, want)
	}
}

func TestEventuallyHasADeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for after, want := range map[time.Duration]string{time.Second: "passed", time.Hour: "failed: not within 2s: done"} {
			began := time.Now()
			expect(t, want, func(t testing.TB) {
				Eventually(t, 2*time.Second, "done", func() bool { return time.Since(began) >= after })
			})
		}
	})
}

func TestMissingProgramFailsOnlyCI(t *testing.T) {
	for ci, want := range map[string]string{"": "skipped", "true": "failed: no-such-program is not installed: run make setup"} {
		t.Setenv("CI", ci)
		expect(t, want, func(t testing.TB) { Need(t, "sh", "no-such-program") })
	}
}
