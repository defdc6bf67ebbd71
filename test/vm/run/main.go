// Command run runs scenarios in a VM: `make vm`, or
//
//	go run ./test/vm/run -kernel 6.1 -scenario 'load/.*' -v
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"github.com/gabion-storage/gabion/test/vm/host"
	"github.com/gabion-storage/gabion/test/vm/lab"
	"github.com/gabion-storage/gabion/test/vm/scenario"
)

type options struct {
	kernels   string
	scenario  string
	long      bool
	verbose   bool
	list      bool
	dependent bool
	binary    string
	cache     string
	append    string
	cpu       string
	keep      string
	parallel  int
	seed      uint64
}

func main() {
	var o options
	flag.StringVar(&o.kernels, "kernel", "6.1,latest", "series of Debian cloud kernels, or latest; several with commas")
	flag.StringVar(&o.scenario, "scenario", "", "regular expression of whole names; default: all")
	flag.BoolVar(&o.long, "long", false, "longer rounds, and the scenarios that are only for them")
	flag.BoolVar(&o.verbose, "v", false, "print what scenarios log as they go, and who has used the guest's processors")
	flag.BoolVar(&o.list, "list", false, "list the scenarios and end")
	flag.BoolVar(&o.dependent, "kernel-dependent", false, "with -list: only the scenarios that run on every kernel")
	flag.StringVar(&o.binary, "binary", os.Getenv("GABION_BINARY"), "static gabion binary to test; default: built from the tree")
	flag.StringVar(&o.cache, "cache", "", "directory for kernels and the root image; default: gabion-vm in the user's cache directory")
	flag.StringVar(&o.cpu, "cpu", host.CPU, "model of the guest's processors, as QEMU names it")
	flag.StringVar(&o.append, "append", "", "more words for the kernel's command line")
	flag.StringVar(&o.keep, "console", "bin/vm-console", "where the console goes if a scenario fails, or with -v: this and the kernel's version and a number")
	flag.IntVar(&o.parallel, "parallel", runtime.NumCPU()+1, "guests at the same time; the default is one more than processors, for a guest now and then waits")
	flag.Uint64Var(&o.seed, "seed", 0, "of what is random in scenarios; 0: a new one")
	flag.Parse()
	if o.seed == 0 {
		o.seed = rand.Uint64()
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := o.run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "vm:", err)
		os.Exit(1)
	}
}

func (o *options) run(ctx context.Context) error {
	scenarios, err := o.choose()
	if err != nil {
		return err
	}
	if o.list {
		for _, s := range scenarios {
			if !o.dependent || !s.Once {
				fmt.Println(s.Name)
			}
		}
		return nil
	}
	root, kernels, err := host.Prepare(ctx, o.cache, os.Stdout, strings.Split(o.kernels, ",")...)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "gabion-vm-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	binaries, err := o.build(ctx, dir, scenarios)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(scenarios, func(s lab.Scenario) bool { return s.Database }) {
		image, err := host.PreparePostgreSQL(ctx, o.cache, os.Stdout)
		if err != nil {
			return err
		}
		binaries = append(binaries, image)
	}
	suite := host.Suite{Guests: o.parallel, Out: os.Stdout, Verbose: o.verbose, Long: o.long, Seed: o.seed}
	for _, kernel := range kernels {
		m, err := host.NewMachine(ctx, dir, root, kernel, binaries...)
		if err != nil {
			return err
		}
		m.Keep, m.CPU, m.Append = o.keep, o.cpu, o.append
		suite.Machines = append(suite.Machines, m)
	}
	return suite.Run(ctx, scenarios)
}

// choose are the scenarios that were asked for.
func (o *options) choose() ([]lab.Scenario, error) {
	re, err := regexp.Compile("^(?:" + o.scenario + ")$")
	if err != nil {
		return nil, err
	}
	chosen := slices.DeleteFunc(scenario.All(), func(s lab.Scenario) bool {
		if o.scenario != "" {
			return !re.MatchString(s.Name)
		}
		return s.Long && !o.long
	})
	if len(chosen) == 0 {
		return nil, fmt.Errorf("SCENARIO=%s is the name of no scenario; -list lists them", o.scenario)
	}
	return chosen, nil
}

// build makes the static binaries of the guest: its first process, the agent, gabion, the tests
// that need a kernel, and the releases if a scenario asks for them.
func (o *options) build(ctx context.Context, dir string, scenarios []lab.Scenario) ([]string, error) {
	at := func(name string) string { return filepath.Join(dir, name) }
	err := errors.Join(
		host.Build(ctx, at("init"), "./test/vm/guest/init"),
		host.Build(ctx, at("agent"), "./test/vm/guest/agent"),
		host.BuildTest(ctx, at("ktls"), "./nbd/kernel/internal/ktls"),
		host.BuildTest(ctx, at("vfs"), "./server/vfs"),
		host.BuildTest(ctx, at("interop"), "./test/interop"),
		host.BuildTest(ctx, at("sanity"), "./test/sanity"))
	if o.binary == "" {
		err = errors.Join(err, host.Build(ctx, at("gabion"), "./cmd/gabion"))
	} else {
		err = errors.Join(err, os.Symlink(o.binary, at("gabion")))
	}
	binaries := []string{at("init"), at("agent"), at("gabion"), at("ktls"), at("vfs"), at("interop"), at("sanity")}
	if slices.ContainsFunc(scenarios, func(s lab.Scenario) bool { return s.Released }) {
		released := at(filepath.Base(lab.Released))
		binaries, err = append(binaries, released, released+"-impatient"), errors.Join(err, host.BuildRelease(ctx, released))
	}
	return binaries, err
}
