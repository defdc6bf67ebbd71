// Command ci plans and runs the tiers of .ci/run, and evaluates their results. It runs in the
// repository's root. See test/README.md.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"
)

var errUsage = errors.New(`usage:
  ci plan             print the plan; it depends on CI_BASE, CI_SEED and CI_TURNS
  ci run DIR SECONDS  run the plan, after a setup and a make test that took SECONDS
  ci skips DIR        fail if a test ran in no tier, unless test/skips.txt gives a reason
  ci failures DIR     print the messages of the tests that failed
where DIR is the value of GABION_TEST_RESULTS while the tests run`)

func main() {
	report, err := run(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Print(report)
}

func run(args []string) (report string, err error) {
	switch {
	case len(args) == 1 && args[0] == "plan":
		p, err := currentPlan()
		return p.String(), err
	case len(args) == 3 && args[0] == "run":
		return "", runTiers(args[1], args[2])
	case len(args) != 2 || args[1] == "":
	case args[0] == "skips":
		return "every test of the planned tiers ran, or is listed in " + exceptionsFile + "\n",
			check(os.DirFS("."), os.DirFS(args[1]))
	case args[0] == "failures":
		return failures(os.DirFS(args[1]))
	}
	return "", errUsage
}

func currentPlan() (plan, error) {
	seed, err := readSeed(".", os.Getenv("CI_SEED"))
	if err != nil {
		return plan{}, err
	}
	commits, err := recentCommits(".", os.Getenv("CI_BASE"))
	if err != nil {
		return plan{}, err
	}
	source, err := readTree(".")
	if err != nil {
		return plan{}, err
	}
	return newPlan(newTable(source, seed), commits, os.Getenv("CI_TURNS"), seed)
}

func runTiers(results, elapsed string) error {
	before, err := strconv.Atoi(elapsed)
	if err != nil {
		return errUsage
	}
	p, err := currentPlan()
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	r := runner{plan: p, began: time.Now().Add(-time.Duration(before) * time.Second), out: os.Stdout, execute: execute}
	if err := r.run(ctx); err != nil {
		report, unreadable := failures(os.DirFS(results))
		fmt.Print(report)
		return errors.Join(unreadable, err)
	}
	return recordOmitted(results, p.tiers.omitted(r.started))
}
