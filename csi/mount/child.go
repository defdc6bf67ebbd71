package mount

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/internal/tool"
)

// children describes the child processes that access devices.
func children() child.Kind[task, Content] {
	return child.Kind[task, Content]{Name: "gabion-mount", OwnGroup: true, Sentinels: []error{
		block.ErrIO, block.ErrInvalid, block.ErrNotFound, block.ErrInUse, block.ErrReadOnly,
		block.ErrUnavailable, block.ErrCorrupt, block.ErrUnsupported, block.ErrPrecondition,
	}}
}

func init() { children().Serve(task.do) }

// task describes one Linux operation for a child process to perform.
type task struct {
	Do       job
	Device   string   `json:",omitempty"`
	Point    string   `json:",omitempty"`
	Type     FS       `json:",omitempty"`
	Options  []string `json:",omitempty"`
	ReadOnly bool     `json:",omitempty"`
	View     view     `json:",omitzero"`
}

type job string

const (
	doProbe    job = "probe"
	doSync     job = "sync"
	doFlush    job = "flush"
	doTry      job = "try"
	doRecover  job = "recover"
	doMount    job = "mount"
	doUnmount  job = "unmount"
	doWritable job = "writable"
	doHold     job = "hold"

	doBindView    job = "bind a read-only view"
	doGrowView    job = "grow a read-only view"
	doReleaseView job = "release a read-only view"

	doReleaseLayer job = "release a replay layer"
)

// mountTask builds a task that mounts f.
func mountTask(do job, f FileSystem, point string) task {
	return task{Do: do, Device: f.Device, Point: point, Type: f.Type, Options: f.Options.Strings(), ReadOnly: f.ReadOnly, View: view{Volume: f.Volume}}
}

// inChild runs a task in a child process and waits for it.
func inChild(t task) (Content, error) {
	c, err := children().Run(t)
	failed, ok := errors.AsType[*child.ProcessError](err)
	if !ok {
		return c, err
	}
	if code, exited := tool.ExitCode(failed.Err); exited || failed.NoAnswer {
		return Content{}, fmt.Errorf("%w: the child process for %q exited with code %d: %s",
			block.ErrUnavailable, t.Do, code, oneLine(failed.Stderr))
	}
	return Content{}, runError(children().Name, failed.Err)
}

// perform is inChild for a task without a result.
func perform(t task) error {
	_, err := inChild(t)
	return err
}

// releaseAll performs the tasks that release views or layers. It continues after ErrInUse.
func releaseAll(tasks []task) (inUse error) {
	for _, t := range tasks {
		if err := perform(t); errors.Is(err, block.ErrInUse) {
			inUse = err
		} else if err != nil {
			return err
		}
	}
	return inUse
}

func (t task) do() (c Content, err error) {
	switch t.Do {
	case doProbe:
		return probe(t.Device)
	case doRecover:
		return c, recoverExt4(t.Device)
	case doSync:
		return c, syncDevice(t.Device)
	case doFlush:
		return c, flush(t.Device)
	case doUnmount:
		return c, unmount(t.Point)
	case doWritable:
		return c, writable(t.Point)
	case doHold:
		return c, hold(t.Device)
	case doBindView:
		return c, bindView(t.View, t.Point)
	case doGrowView:
		return c, controlView(t.Device, t.View.Volume, unix.LOOP_SET_CAPACITY)
	case doReleaseView:
		return c, releaseView(t.Device, t.View.Volume)
	case doReleaseLayer:
		return c, releaseLayer(t.View)
	case doTry, doMount:
	default:
		return c, fmt.Errorf("%w: task %q", block.ErrInvalid, t.Do)
	}
	f := FileSystem{Device: t.Device, Type: t.Type, ReadOnly: t.ReadOnly, Volume: t.View.Volume}
	if f.Options, err = ParseOptions(t.Type, t.Options); err != nil {
		return c, err
	}
	if t.Do == doTry {
		return c, try(f)
	}
	return c, mountAt(f, t.Point)
}

// Hold keeps a device open until release is called, so that its number is not reused even if it is
// disconnected. The open is not exclusive, so tools and mounts can claim the device. release
// returns once the device is closed. Like any open or close, both may block on the device.
func (l *Linux) Hold(device string) (release func(), err error) {
	release, err = children().Hold(task{Do: doHold, Device: device})
	switch failed, ok := errors.AsType[*child.ProcessError](err); {
	case !ok:
		return release, err
	case failed.NoAnswer:
		return nil, fmt.Errorf("%w: the child process that holds %s open has exited: %w", block.ErrUnavailable, device, err)
	}
	return nil, fmt.Errorf("%w: holding %s: %w", block.ErrUnavailable, device, err)
}

// hold opens a device for as long as this process lives.
func hold(device string) error {
	if _, err := unix.Open(device, unix.O_RDONLY|unix.O_CLOEXEC, 0); err != nil {
		return fmt.Errorf("%w: device %s: %w", block.ErrUnavailable, device, err)
	}
	return nil
}

func init() {
	usageCall().Register()
	removeCall().Register()
	errorCountCall().Register()
}

// usageCall can block, because statfs may read quotas or wait for the file system's background work.
func usageCall() child.Call[string, Usage] {
	return child.Call[string, Usage]{
		Name: "usage", Sentinels: []error{block.ErrUnavailable, block.ErrIO, ErrShutDown},
		Func: func(_ context.Context, point string) (Usage, error) { return usageAt(point) },
	}
}

// removeCall can block, because removing a path unmounts what other mount namespaces have there.
func removeCall() child.Call[string, struct{}] {
	return child.Call[string, struct{}]{
		Name: "remove", Sentinels: []error{block.ErrUnavailable, block.ErrIO, block.ErrPrecondition, block.ErrInUse},
		Func: func(_ context.Context, path string) (struct{}, error) { return struct{}{}, removePath(path) },
	}
}

// errorCountCall can block, because it reads the device of an unmounted ext4.
func errorCountCall() child.Call[string, uint32] {
	return child.Call[string, uint32]{
		Name: "error count", Sentinels: []error{block.ErrUnavailable, block.ErrIO},
		Func: func(_ context.Context, device string) (uint32, error) { return errorCount.read(device) },
	}
}

// packages returns the distribution package that provides a tool.
func packages(program string) string {
	switch program {
	case "mkfs.ext4", "e2fsck", "resize2fs":
		return "e2fsprogs"
	case "mkfs.xfs", "xfs_growfs":
		return "xfsprogs"
	}
	return "util-linux"
}

// outcome is the result of running a tool.
type outcome struct {
	code int    // its exit code
	text string // the end of its output, on one line
}

// run runs a tool to completion. An error means that it did not start or was killed.
func run(program string, args ...string) (outcome, error) {
	// A signal to the plugin's group must not interrupt a repair.
	out, err := tool.Command{Program: program, Args: args, MergeOutput: true, OwnGroup: true}.Run()
	code, exited := tool.ExitCode(err)
	o := outcome{code: code, text: oneLine(out.Stderr)}
	if !exited {
		return o, runError(program, err)
	}
	return o, nil
}

// mustRun is run for a tool whose only success is exit code 0. Its last argument is its object.
func mustRun(program string, args ...string) error {
	o, err := run(program, args...)
	if err == nil && o.code != 0 {
		err = fmt.Errorf("%w: %s %s: %s (exit code %d)", block.ErrIO, program, args[len(args)-1], o.text, o.code)
	}
	return err
}

// runError translates the error of a program that did not start or was killed.
func runError(program string, err error) error {
	switch exit, killed := errors.AsType[*exec.ExitError](err); {
	case errors.Is(err, exec.ErrNotFound):
		return fmt.Errorf("%w: this host has no %s: install %s", block.ErrUnsupported, program, packages(program))
	case killed:
		return fmt.Errorf("%w: %s was terminated (%s): retry the call", block.ErrUnavailable, program, exit)
	}
	return fmt.Errorf("%w: %s: %w", block.ErrUnavailable, program, err)
}

// oneLine returns the end of a tool's output as one line that fits an error message.
func oneLine(text string) string {
	text = strings.Join(strings.Fields(strings.ToValidUTF8(text, "?")), " ")
	const room = 400
	if len(text) > room {
		text = "…" + strings.ToValidUTF8(text[len(text)-room:], "")
	}
	return text
}
