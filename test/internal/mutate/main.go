// Mutate plants small bugs in chosen functions, and fails if their tests miss one. It runs in the
// root of the module. See test/MUTATION.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"
	"time"
)

type options struct {
	only    regexp.Regexp
	grace   time.Duration
	verbose bool
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string, out io.Writer) error {
	var o options
	flags := flag.NewFlagSet("mutate", flag.ExitOnError)
	flags.TextVar(&o.only, "only", regexp.MustCompile(""), "try only the mutants whose names match this `regexp`")
	flags.DurationVar(&o.grace, "timeout", 20*time.Second, "a test's time limit, beyond five times its usual duration")
	flags.BoolVar(&o.verbose, "v", false, "also list the killed and the harmless mutants")
	dir := flags.String("tests", "", "run the tests of this `package` instead of the recorded ones")
	pattern := flags.String("run", "", "run the tests that match this `regexp` instead of the recorded ones")
	if err := flags.Parse(args); err != nil {
		return err
	}
	recorded, err := recordedRules()
	if err != nil {
		return err
	}
	var rules []rule
	for _, path := range flags.Args() {
		rules = append(rules, rulesFor(filepath.Clean(path), recorded)...)
	}
	if flags.NArg() == 0 {
		rules = recorded
	}
	loaded, err := load(ctx, rules)
	if err != nil {
		return err
	}
	var failed error
	for _, r := range rules {
		if err := o.prove(ctx, loaded, r.withTests(*dir, *pattern), out); ctx.Err() != nil {
			return ctx.Err()
		} else if err != nil {
			failed = errors.Join(failed, fmt.Errorf("FAIL %s: %w", r.title, err))
		}
	}
	return failed
}

// prove tries the mutants of one rule, and prints the survivors and a summary.
func (o *options) prove(ctx context.Context, in *program, r rule, out io.Writer) error {
	mutants, sources, err := r.plant(in)
	if err != nil {
		return err
	}
	chosen := func(m mutant) bool { return o.only.MatchString(m.name) }
	if len(mutants) == 0 {
		return errors.New("there is nothing to mutate")
	} else if !slices.ContainsFunc(mutants, chosen) {
		fmt.Fprintf(out, "%s: skipped, because -only matches no mutant\n", r.title)
		return nil
	}
	scratch, err := os.MkdirTemp("", "mutate")
	if err != nil {
		return err
	}
	defer os.RemoveAll(scratch)
	tests := runner{scratch: scratch, grace: o.grace}
	overlay, err := tests.overlay(sources, len(mutants))
	if err != nil {
		return err
	}
	for _, s := range r.suites {
		if err := tests.add(ctx, s, overlay); err != nil {
			return err
		}
	}
	count := map[outcome]int{}
	for id, m := range mutants {
		if !chosen(m) {
			continue
		}
		result, by := harmless, ""
		if !r.harmless(m) {
			if result, by, err = tests.try(ctx, id); err != nil {
				return err
			}
		}
		count[result]++
		if by != "" {
			by = " in " + by
		}
		if o.verbose || result != killed && result != harmless {
			fmt.Fprintf(out, "%s:%d: %s%s: %s\n", m.file, m.line, result, by, m.name)
		}
	}
	missed := count[survived] + count[unreached]
	fmt.Fprintf(out, "%s: %d killed, %d timed out, %d harmless, %d survived\n",
		r.title, count[killed], count[timedOut], count[harmless], missed)
	if missed > 0 {
		return fmt.Errorf("the tests miss %d of its mutants; see test/MUTATION.md", missed)
	}
	return nil
}
