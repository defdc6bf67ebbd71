package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

// guest runs the scenarios of a queue, one after the other. It reboots after a power cut and after
// a failure.
type guest struct {
	suite   *Suite
	queue   *queue
	machine *Machine

	vm     *VM           // nil: it is off
	began  time.Duration // the scenario that runs, in the guest's time
	before time.Duration // used by the emulator when it began
	lines  []string      // its log
	failed bool          // any
}

// silence is how long a guest may send no event, beyond its scenario's timeout on the guest's
// clock. It is measured in host time, of which a guest gets little if the host is busy.
const silence = 5 * time.Minute

// run takes scenarios until none is left. The disk is the guest's own; its console is kept if a
// scenario failed.
func (g *guest) run(ctx context.Context) error {
	if err := WriteDataDisk(ctx, g.machine.Data); err != nil {
		return err
	}
	defer func() { _ = os.Remove(g.machine.Data) }()
	defer g.off()
	for sc, ok := g.suite.next(g.queue); ok; sc, ok = g.suite.next(g.queue) {
		if err := g.scenario(ctx, sc); err != nil {
			return err
		}
	}
	if !g.failed && !g.suite.Verbose {
		return nil
	}
	name, err := g.machine.KeepConsole()
	if err == nil {
		g.print("the console's output is in " + name)
	}
	return err
}

// scenario runs one, in as many boots as its power cuts ask for. Its failure is no error.
func (g *guest) scenario(ctx context.Context, sc lab.Scenario) error {
	for boot := 0; ; boot++ {
		if err := g.on(ctx); err != nil {
			return err
		}
		g.vm.Ask(lab.Plan{Scenario: sc.Name, Boot: boot, Long: g.suite.Long, Seed: g.suite.Seed, Profile: g.suite.Verbose})
		end, err := g.await(ctx, sc.Limit()+silence)
		if err != nil {
			if ctx.Err() != nil {
				return err
			}
			g.lines = append(g.lines, g.console()...)
			g.result(lab.Failed, sc.Name, err.Error(), 0)
		}
		if end == lab.Passed {
			return nil
		}
		g.off()
		if end != lab.Cut {
			return nil
		}
	}
}

// bootTries bounds the attempts of one boot: the emulator now and then runs an instruction that the
// kernel is patching, which crashes the kernel.
const bootTries = 3

// on boots the guest if it is off.
func (g *guest) on(ctx context.Context) error {
	var err error
	for try := 0; g.vm == nil && try < bootTries; try++ {
		g.vm, err = g.machine.Boot(ctx, cmp.Or(g.queue.memory, lab.DefaultMemory), cmp.Or(g.queue.cpus, lab.DefaultCPUs))
		if err != nil {
			return err
		}
		if _, err = g.await(ctx, silence); err != nil {
			g.off()
			g.print(fmt.Sprintf("the guest did not boot: %v; its console says:", err))
			g.print(g.console()...)
		}
	}
	return err
}

// off ends the guest as a power failure does.
func (g *guest) off() {
	if g.vm == nil {
		return
	}
	g.vm.Kill()
	g.suite.mu.Lock()
	g.suite.tallies[g.queue.machine].used += g.vm.Used()
	g.suite.mu.Unlock()
	g.vm = nil
}

// The ways in which a guest can end unexpectedly.
var (
	errHangs = errors.New("the guest hangs")
	errEnded = errors.New("the guest ended")
)

// await forwards the guest's events until it has booted or ended a scenario, and returns which. An
// error says that it was silent for longer than the limit, or is gone.
func (g *guest) await(ctx context.Context, limit time.Duration) (lab.EventKind, error) {
	deadline := time.NewTimer(limit)
	defer deadline.Stop()
	for {
		select {
		case <-ctx.Done():
			return "", context.Cause(ctx)
		case <-deadline.C:
			return "", errHangs
		case e, ok := <-g.vm.Events:
			if !ok {
				return "", errEnded
			}
			g.event(e)
			switch e.Kind {
			case lab.Booted, lab.Cut, lab.Passed, lab.Failed:
				return e.Kind, nil
			}
			deadline.Reset(limit)
		}
	}
}

// console returns the tail of the guest's console output.
func (g *guest) console() (lines []string) {
	b, _ := os.ReadFile(g.machine.Console)
	for line := range strings.Lines(string(b[max(0, len(b)-4000):])) {
		lines = append(lines, "console: "+strings.TrimSpace(line))
	}
	return lines
}

func (g *guest) print(lines ...string) { g.suite.print(g.machine, lines...) }

// event prints the user-visible part of an event.
func (g *guest) event(e lab.Event) {
	switch e.Kind {
	case lab.Booted:
		if g.suite.Verbose {
			g.print(fmt.Sprintf("=== BOOT  %s (%.1f s)", e.Text, e.Uptime.Seconds()))
		}
	case lab.Began:
		g.began, g.before, g.lines = e.Uptime, g.vm.Used(), nil
		if g.suite.Verbose {
			g.print("=== RUN   " + e.Scenario)
		}
	case lab.Logged:
		line := fmt.Sprintf("[%7.2f] %s", e.Uptime.Seconds(), e.Text)
		if g.suite.Verbose {
			g.print("    " + line)
		} else {
			g.lines = append(g.lines, line)
		}
	case lab.Figure:
		g.print(fmt.Sprintf("    %s: %s", e.Scenario, e.Text))
	case lab.Passed, lab.Failed:
		g.result(e.Kind, e.Scenario, e.Text, e.Uptime-g.began)
	}
}

// result counts and prints how a scenario ended, with its log if it failed.
func (g *guest) result(kind lab.EventKind, name, text string, took time.Duration) {
	word := map[lab.EventKind]string{lab.Passed: "PASS", lab.Failed: "FAIL"}[kind]
	used := g.vm.Used() - g.before
	said := []string{fmt.Sprintf("--- %s: %s (%.2f s, %.2f s of processors) %s", word, name, took.Seconds(), used.Seconds(), text)}
	g.suite.mu.Lock()
	tally := g.suite.tallies[g.queue.machine]
	if kind == lab.Failed {
		g.failed = true
		tally.failed = append(tally.failed, name)
		for _, l := range g.lines {
			said = append(said, "    "+l)
		}
	} else {
		tally.passed++
	}
	g.suite.mu.Unlock()
	g.lines = nil
	g.print(said...)
}
