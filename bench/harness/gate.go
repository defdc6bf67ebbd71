package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"time"
)

// gateTimeout is how long the jobs at the start wait for one more. fio tells of a job that could
// not connect only when the others have ended.
const gateTimeout = 30 * time.Second

// gates hold fio's jobs at two points: when they have connected, and before they disconnect. The
// time between the two contains every request, and no connection setup.
type gates struct{ start, end gate }

// gate is two pipes. A job writes a line to one, and goes on when it reads a line from the other.
type gate struct {
	arrivals, passes *os.File // the harness's ends
	arrive, pass     *os.File // fio's ends
}

// newGates returns gates that the caller must close, also after an error.
func newGates() (*gates, error) {
	var all gates
	for _, g := range []*gate{&all.start, &all.end} {
		var first, second error
		g.arrivals, g.arrive, first = os.Pipe()
		g.pass, g.passes, second = os.Pipe()
		if err := errors.Join(first, second); err != nil {
			return &all, err
		}
	}
	return &all, nil
}

// files are the ends that fio inherits as descriptors 3 to 6.
func (g *gates) files() []*os.File {
	return []*os.File{g.start.arrive, g.start.pass, g.end.arrive, g.end.pass}
}

// gated makes a job stop at the gates. fio appends a redirection to a file in its working
// directory, which applies to the last command; that one never runs.
func (j job) gated() job {
	const wait = "echo >&%d && read -r line <&%d || exit 1 || :"
	return j.with("exec_prerun="+fmt.Sprintf(wait, 3, 4), "exec_postrun="+fmt.Sprintf(wait, 5, 6))
}

// close fails the jobs that wait or arrive later, and ends await. It may be called repeatedly.
func (g *gates) close() {
	for _, f := range append(g.files(), g.start.arrivals, g.start.passes, g.end.arrivals, g.end.passes) {
		_ = f.Close() // it may be closed already, or nil
	}
}

// await returns when that many jobs have arrived. A timeout other than 0 bounds the time from one
// arrival to the next.
func (g *gate) await(jobs int, timeout time.Duration) error {
	lines := make([]byte, jobs)
	for arrived := 0; arrived < jobs; {
		n, err := g.arrivals.Read(lines[arrived:])
		if arrived += n; err == nil && timeout > 0 {
			err = g.arrivals.SetReadDeadline(time.Now().Add(timeout))
		}
		if err != nil {
			return fmt.Errorf("waiting for %d of fio's %d jobs: %w", jobs-arrived, jobs, err)
		}
	}
	return nil
}

// open lets that many jobs go on.
func (g *gate) open(jobs int) error {
	_, err := g.passes.Write(bytes.Repeat([]byte{'\n'}, jobs))
	return err
}
