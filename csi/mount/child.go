package mount

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/base/text"
	"github.com/gabion-storage/gabion/server/block"
)

// childName is argv[0] of a child process. Its task follows as the only argument.
const childName = "gabion-mount"

// A process started as a child performs its task and exits before main runs.
func init() {
	if len(os.Args) == 2 && os.Args[0] == childName {
		os.Exit(work(os.Args[1], os.Stdout))
	}
}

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
	doMount    job = "mount"
	doUnmount  job = "unmount"
	doWritable job = "writable"
	doHold     job = "hold"

	doBindView    job = "bind a read-only view"
	doGrowView    job = "grow a read-only view"
	doReleaseView job = "release a read-only view"

	doReleaseLayer job = "release a replay layer"
)

// answer is the result that a child writes to standard output.
type answer struct {
	Content Content
	Error   string // empty on success
	Kind    int    // index of the error's sentinel in kindsOfErrors
}

// mountTask builds a task that mounts f.
func mountTask(do job, f FileSystem, point string) task {
	return task{Do: do, Device: f.Device, Point: point, Type: f.Type, Options: f.Options.Strings(), ReadOnly: f.ReadOnly, View: view{Volume: f.Volume}}
}

// child prepares the command that performs t.
func child(t task) (*exec.Cmd, error) {
	b, err := json.Marshal(t)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", block.ErrInvalid, t.Do, err)
	}
	cmd := exec.Command("/proc/self/exe")
	cmd.Args = []string{childName, string(b)}
	return cmd, nil
}

// apart runs a task in a child process and waits for it. A process blocked on a device in the
// kernel cannot be killed. If that were the plugin, its successor could not take over its socket
// and locks; a child holds neither.
func apart(t task) (Content, error) {
	cmd, err := child(t)
	if err != nil {
		return Content{}, err
	}
	var said bytes.Buffer
	cmd.Stdout = &said
	// Kill the child when the plugin dies, so that no mount appears late. Pdeathsig is tied to the
	// parent thread, so the goroutine must stay on it.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	o, err := complete(cmd)
	if err != nil {
		return Content{}, err
	}
	var a answer
	if err := json.Unmarshal(said.Bytes(), &a); o.code != 0 || err != nil {
		return Content{}, fmt.Errorf("%w: the child process for %q exited with code %d: %s", block.ErrUnavailable, t.Do, o.code, o.text)
	}
	return a.Content, a.err()
}

// work is the main function of a child process.
func work(text string, to io.Writer) (code int) {
	var t task
	if err := json.Unmarshal([]byte(text), &t); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 2
	}
	var a answer
	var err error
	a.Content, err = t.do()
	a.set(err)
	if err := json.NewEncoder(to).Encode(a); err != nil {
		return 1
	}
	if t.Do == doHold {
		_, _ = io.Copy(io.Discard, os.Stdin) // until the parent closes the pipe
	}
	return 0
}

func (t task) do() (c Content, err error) {
	switch t.Do {
	case doProbe:
		return probe(t.Device)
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

// kindsOfErrors lists the sentinels that a child's errors may wrap. The first is the default.
func kindsOfErrors() []error {
	return []error{block.ErrIO, block.ErrInvalid, block.ErrNotFound, block.ErrInUse, block.ErrReadOnly,
		block.ErrUnavailable, block.ErrCorrupt, block.ErrUnsupported, block.ErrPrecondition}
}

func (a *answer) set(err error) {
	if err == nil {
		return
	}
	a.Error = err.Error()
	a.Kind = max(0, slices.IndexFunc(kindsOfErrors(), func(kind error) bool { return errors.Is(err, kind) }))
}

func (a *answer) err() error {
	if a.Error == "" {
		return nil
	}
	return text.Error(kindsOfErrors()[a.Kind], a.Error)
}
