// Package testkit has the assertions and waits that the tests of all packages share.
package testkit

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"
)

// Check ends the test if err is not nil.
func Check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Must returns the result of a call that cannot fail unless the test itself is wrong.
func Must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Eventually polls until ok is true, and returns how long that took.
func Eventually(t testing.TB, within time.Duration, what string, ok func() bool) time.Duration {
	t.Helper()
	notYet := errors.New(what)
	return Succeeds(t, within, func() error {
		if ok() {
			return nil
		}
		return notYet
	})
}

// Succeeds polls until try returns nil, and returns how long that took. The pause between attempts
// grows from 1 to 20 ms, which suits both goroutines and other processes.
func Succeeds(t testing.TB, within time.Duration, try func() error) time.Duration {
	t.Helper()
	began := time.Now()
	for {
		// Only an attempt that starts after the deadline fails the test, because this process may stall.
		elapsed := time.Since(began)
		err := try()
		if err == nil {
			return time.Since(began)
		}
		if elapsed > within {
			t.Fatalf("not within %v: %v", within, err)
		}
		time.Sleep(min(max(elapsed/10, time.Millisecond), 20*time.Millisecond))
	}
}

// Unavailable skips a test that this machine cannot run. With CI=true it fails the test instead.
func Unavailable(t testing.TB, reason string) {
	t.Helper()
	if os.Getenv("CI") == "true" {
		t.Fatal(reason)
	}
	t.Skip(reason)
}

// Need calls Unavailable unless all programs are installed.
func Need(t testing.TB, programs ...string) {
	t.Helper()
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			Unavailable(t, fmt.Sprintf("%s is not installed: run make setup", program))
		}
	}
}

// SteadyAllocs is testing.AllocsPerRun for concurrent code. A stall on a busy machine can start
// workers or refill pools, so it returns the lowest of three results. A cost per request is in all.
func SteadyAllocs(runs int, run func()) float64 {
	lowest := testing.AllocsPerRun(runs, run)
	for i := 1; i < 3 && lowest > 0; i++ {
		lowest = min(lowest, testing.AllocsPerRun(runs, run))
	}
	return lowest
}
