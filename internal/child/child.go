// Package child performs a task in a child process that runs this same binary.
//
// A process that is blocked on a device in the kernel cannot be killed, and its files stay open. If
// that were the node plugin, its successor could not take over its socket and locks. A child holds
// neither. DESIGN.md describes how Isolate also lets the plugin's container end.
//
// The child's argv[0] names its kind, and its only argument is the task in JSON, so a task must
// contain no secret. It writes one JSON answer to standard output, and exits at the end of its
// standard input.
package child

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/tool"
)

// Kind describes the children that perform one type of task.
type Kind[Task, Result any] struct {
	Name string
	// Sentinels lists the errors that errors.Is still matches in the parent. Any other error of a
	// task matches the first.
	Sentinels []error

	OwnGroup bool // as in tool.Command
}

// ProcessError reports that the child process failed, as opposed to its task.
type ProcessError struct {
	Err    error
	Stderr string // only from Run
	// NoAnswer means that the child started, and Err is from decoding its answer.
	NoAnswer bool
}

func (e *ProcessError) Error() string { return e.Err.Error() }
func (e *ProcessError) Unwrap() error { return e.Err }

// Serve performs the task and exits, if this process is a child of this kind. Call it from an init
// function, so that every binary that can start the child can also be the child.
func (k Kind[Task, Result]) Serve(do func(Task) (Result, error)) {
	if len(os.Args) != 2 || os.Args[0] != k.Name {
		return
	}
	var task Task
	if err := json.Unmarshal([]byte(os.Args[1]), &task); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	result, err := do(task)
	if err := json.NewEncoder(os.Stdout).Encode(newAnswer(result, err, k.Sentinels)); err != nil {
		os.Exit(1)
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	os.Exit(0)
}

// Run performs a task in a child, and returns the task's error or a *ProcessError. The child is
// killed if this process dies, so that it cannot act late and undo the work of a successor.
func (k Kind[Task, Result]) Run(task Task) (Result, error) {
	return k.run(task, tool.Command.Run)
}

// RunContext is Run, but kills the child when ctx ends, and does not wait for it then. The files
// become the child's descriptors 3 and up.
func (k Kind[Task, Result]) RunContext(ctx context.Context, task Task, files ...*os.File) (Result, error) {
	return k.run(task, func(c tool.Command) (tool.Output, error) {
		c.Files = files
		return c.RunContext(ctx)
	})
}

func (k Kind[Task, Result]) run(task Task, run func(tool.Command) (tool.Output, error)) (Result, error) {
	var a answer[Result]
	c, err := k.command(task)
	if err != nil {
		return a.Result, &ProcessError{Err: err}
	}
	c.DiesWithParent = true
	out, err := run(c)
	if err != nil {
		return a.Result, &ProcessError{Err: err, Stderr: out.Stderr}
	}
	if err := json.Unmarshal(out.Stdout, &a); err != nil {
		return a.Result, &ProcessError{Err: err, Stderr: out.Stderr, NoAnswer: true}
	}
	return a.Result, a.err(k.Sentinels)
}

// Hold is like Run, but the child and the files that its task opened stay until release is called
// or this process dies. release waits for the child to exit.
func (k Kind[Task, Result]) Hold(task Task) (release func(), err error) {
	c, err := k.command(task)
	if err != nil {
		return nil, &ProcessError{Err: err}
	}
	p, err := c.Start()
	if err != nil {
		return nil, &ProcessError{Err: err}
	}
	defer p.Stdout.Close()
	release = func() { _ = p.Stdin.Close(); _ = p.Wait() }
	var a answer[Result]
	if err := json.NewDecoder(p.Stdout).Decode(&a); err != nil {
		release()
		return nil, &ProcessError{Err: err, NoAnswer: true}
	}
	if err := a.err(k.Sentinels); err != nil {
		release()
		return nil, err
	}
	return release, nil
}

func (k Kind[Task, Result]) command(task Task) (tool.Command, error) {
	encoded, err := json.Marshal(task)
	return tool.Command{
		Program: tool.Self, Name: k.Name, Args: []string{string(encoded)}, OwnGroup: k.OwnGroup,
	}, err
}

// answer is the outcome of a task, as it crosses from one process to another.
type answer[Result any] struct {
	Result  Result
	Error   string // empty on success
	Matches []int  // the indexes of the sentinels that the error matches
}

func newAnswer[Result any](result Result, err error, sentinels []error) answer[Result] {
	a := answer[Result]{Result: result}
	if err != nil {
		a.Error = err.Error()
	}
	for i, s := range sentinels {
		if errors.Is(err, s) {
			a.Matches = append(a.Matches, i)
		}
	}
	return a
}

func (a answer[Result]) err(sentinels []error) error {
	if a.Error == "" {
		return nil
	}
	if len(a.Matches) == 0 {
		return text.Error(sentinels[0], a.Error)
	}
	var matched []error
	for _, i := range a.Matches {
		matched = append(matched, sentinels[i])
	}
	return text.Error(errors.Join(matched...), a.Error)
}
