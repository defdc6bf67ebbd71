package tool

import (
	"context"
	"errors"
	"os"
	"runtime"
)

// Process is a running program. The caller must close both pipes.
type Process struct {
	PID    int
	Stdin  *os.File
	Stdout *os.File // stays readable after the exit

	exited chan struct{}
	err    error
}

// Start starts the program with pipes for its standard input and output, and discards its standard
// error. It ignores Stdin and MergeOutput.
func (c Command) Start() (*Process, error) {
	theirInput, input, inErr := os.Pipe()
	output, theirOutput, outErr := os.Pipe()
	defer theirInput.Close()
	defer theirOutput.Close()
	p := &Process{Stdin: input, Stdout: output, exited: make(chan struct{})}
	cmd := c.prepare(context.Background())
	cmd.Stdin, cmd.Stdout = theirInput, theirOutput
	err := errors.Join(inErr, outErr)
	if err == nil {
		started := make(chan error)
		go func() {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			started <- c.start(cmd)
			p.err = cmd.Wait() // returns at once after a failed start
			close(p.exited)
		}()
		err = <-started
	}
	if err != nil {
		_, _ = input.Close(), output.Close()
		return nil, err
	}
	p.PID = cmd.Process.Pid
	return p, nil
}

// Wait waits for the program to exit. Calling it is optional.
func (p *Process) Wait() error {
	<-p.exited
	return p.err
}
