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
	only, rules regexp.Regexp
	grace       time.Duration
	verbose     bool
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
	flags.TextVar(&o.rules, "rules", regexp.MustCompile(""), "try only the rules whose titles or lists match this `regexp`")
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
	for i, r := range rules {
		rules[i] = r.withTests(*dir, *pattern)
	}
	return o.proveAll(ctx, rules, out)
}

func (o *options) proveAll(ctx context.Context, rules []rule, out io.Writer) (failed error) {
	loaded, err := load(ctx, rules)
	if err != nil {
		return err
	}
	scratch, err := os.MkdirTemp("", "mutate")
	if err != nil {
		return err
	}
	defer os.RemoveAll(scratch)
	all, sources := plantRules(loaded, rules)
	builds := &runner{scratch: scratch, grace: o.grace}
	if err := builds.writeOverlay(sources); err != nil {
		return err
	}
	for _, r := range rules {
		mutants, err := r.mutants(loaded, all)
		if err == nil && (o.rules.MatchString(r.list) || o.rules.MatchString(r.title)) {
			err = o.prove(ctx, r, mutants, builds, out)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		} else if err != nil {
			failed = errors.Join(failed, fmt.Errorf("FAIL %s: %w", r.title, err))
		}
	}
	return failed
}

// prove tries the mutants of one rule, and prints the survivors and a summary.
func (o *options) prove(ctx context.Context, r rule, mutants []mutant, runner *runner, out io.Writer) (err error) {
	chosen := func(m mutant) bool { return o.only.MatchString(m.name) }
	if len(mutants) == 0 {
		return errors.New("there is nothing to mutate")
	} else if !slices.ContainsFunc(mutants, chosen) {
		fmt.Fprintf(out, "%s: skipped, because -only matches no mutant\n", r.title)
		return nil
	}
	var tests []test
	for _, s := range r.suites {
		more, err := runner.measure(ctx, s)
		if err != nil {
			return err
		}
		tests = append(tests, more...)
	}
	count := map[outcome]int{}
	for _, m := range mutants {
		if !chosen(m) {
			continue
		}
		result, by := harmless, ""
		if !r.harmless(m) {
			if result, by, err = runner.try(ctx, tests, m.id); err != nil {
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
