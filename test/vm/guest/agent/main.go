// Command agent runs scenarios inside a test VM, as the host asks for them, and reports the
// results.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/test/vm/lab"
	"github.com/gabion-storage/gabion/test/vm/scenario"
)

const (
	eventPort = "/dev/ttyS1"
	dataDir   = "/data"
)

// main runs what the host asks for, until that ends the VM.
func main() {
	port, err := openPort()
	if err != nil {
		fmt.Println("agent:", err)
		os.Exit(1)
	}
	events := lab.NewEvents(port)
	events.Send(lab.Event{Kind: lab.Booted, Text: release()})
	all := scenario.All()
	for plans := json.NewDecoder(port); ; {
		var plan lab.Plan
		if err := plans.Decode(&plan); err != nil {
			fmt.Println("agent:", err)
			os.Exit(1)
		}
		i := slices.IndexFunc(all, func(s lab.Scenario) bool { return s.Name == plan.Scenario })
		if i < 0 {
			events.Send(lab.Event{Kind: lab.Failed, Scenario: plan.Scenario, Text: "no such scenario"})
			continue
		}
		outcome := lab.RunScenario(all[i], plan, dataDir, events)
		events.Send(lab.Event{Kind: outcome, Scenario: plan.Scenario})
	}
}

// openPort opens the serial line to the host, without the line editing of a terminal.
func openPort() (*os.File, error) {
	f, err := os.OpenFile(eventPort, os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, err
	}
	t, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	if err != nil {
		return nil, err
	}
	t.Oflag, t.Lflag, t.Iflag = 0, 0, 0
	return f, unix.IoctlSetTermios(int(f.Fd()), unix.TCSETS, t)
}

func release() string {
	var u unix.Utsname
	_ = unix.Uname(&u)
	return unix.ByteSliceToString(u.Release[:])
}
