package child

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/mountinfo"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
	"github.com/gabion-storage/gabion/internal/tool"
)

const timeout = time.Minute

// With this variable, the test binary is a daemon that does the work of that name.
const workVariable = "GABION_TEST_WORK"

func TestMain(m *testing.M) {
	ServeWorker()
	if work := os.Getenv(workVariable); work != "" {
		runDaemon(work)
		return
	}
	mountns.Main(m.Run)
}

var writeCall = Call[string, bool]{Name: "write", Sentinels: []error{os.ErrInvalid}, Func: func(_ context.Context, dir string) (bool, error) {
	return true, errors.Join(os.WriteFile(dir+"/first", nil, 0o600), os.WriteFile(dir+"/late", nil, 0o600))
}}

var toolKind = Kind[string, tool.Output]{Name: "gabion-test-tool", Sentinels: []error{os.ErrInvalid}}

func writeWithTool(dir string) (tool.Output, error) {
	return tool.Command{Program: "sh", Args: []string{"-c", `: >"$0/first"; : >"$0/late"`, dir}}.Run()
}

func init() {
	writeCall.Register()
	toolKind.Serve(writeWithTool)
}

// runDaemon prints a line when it is ready, starts its work at a line of input, and exits at the end
// of the input.
func runDaemon(work string) {
	if work == "unmount" { // only this mount namespace has the file system
		if err := errors.Join(loopdisk.Mount("disk/image", "inner", "ext4", 16<<20), os.Mkdir("inner/dirty", 0o700)); err != nil {
			panic(err)
		}
	}
	Isolate(func(err error) { fmt.Println(err) })
	fmt.Println("ready")
	fmt.Scanln()
	switch work {
	case "tool":
		go writeWithTool("disk")
	case "grandchild":
		go toolKind.Run("disk")
	case "call":
		go writeCall.Run("disk")
	}
	io.Copy(io.Discard, os.Stdin)
}

// hostScript is process 1 of a host whose only cgroups are its arguments. It runs the daemon in a
// container with mount and cgroup namespaces of its own.
const hostScript = `
others=$(findmnt -rno TARGET -t cgroup,cgroup2)
for root; do mount --bind -o "$ACCESS" "$root" "$(mktemp -dp .)"; done
(
	read -r pid _ </proc/self/stat
	for root; do echo "$pid" >"$root/container/cgroup.procs"; done
	umount --lazy $others
	exec unshare --mount --cgroup "$0"
)
exec sleep infinity`

// startHost starts a daemon on a simulated host, and returns its input and its first line.
func startHost(t *testing.T, dir string, roots []string, env ...string) (io.WriteCloser, string) {
	args := []string{"--pid", "--kill-child", "--mount-proc", "sh", "-euc", hostScript, testkit.Must(os.Executable())}
	host := exec.Command("unshare", append(args, roots...)...)
	host.Dir, host.Env, host.Stderr = dir, append(os.Environ(), env...), os.Stderr
	host.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	input, output := testkit.Must(host.StdinPipe()), testkit.Must(host.StdoutPipe())
	testkit.Check(t, host.Start())
	t.Cleanup(func() { host.Process.Kill(); host.Wait() })
	line, err := bufio.NewReader(output).ReadString('\n')
	testkit.Check(t, err)
	return input, line
}

// newCgroups creates a cgroup with the child "container" below this process's own, in cgroup v2 and
// in the pids hierarchy of cgroup v1, as far as the machine has them.
func newCgroups(t *testing.T) (roots []string) {
	mounts := testkit.Must(mountinfo.Read("/proc/self/mountinfo"))
	for line := range strings.FieldsSeq(string(testkit.Must(os.ReadFile("/proc/self/cgroup")))) {
		own := strings.SplitN(line, ":", 3)
		for _, m := range mounts {
			if own[1] == "" && m.Type == "cgroup2" || own[1] == "pids" && m.Point == "/sys/fs/cgroup/pids" {
				if root, err := os.MkdirTemp(filepath.Join(m.Point, own[2]), "gabion-test-"); err == nil {
					t.Cleanup(func() { removeCgroups(t, root+"/container", root+"/gabion-children", root) })
					testkit.Check(t, os.Mkdir(root+"/container", 0o755))
					roots = append(roots, root)
				}
				break
			}
		}
	}
	if len(roots) == 0 || !mountns.Private() {
		testkit.Unavailable(t, "this process cannot create cgroups and mounts")
	}
	return roots
}

func removeCgroups(t *testing.T, dirs ...string) {
	t.Helper()
	for _, dir := range dirs {
		testkit.Eventually(t, timeout, dir+" can be removed", func() bool { return errors.Is(os.Remove(dir), os.ErrNotExist) })
	}
}

// states returns the state letter of each thread in a cgroup and its children.
func states(root string) (letters string) {
	for _, pattern := range []string{"/tasks", "/*/tasks", "/*/cgroup.threads"} {
		for _, list := range testkit.Must(filepath.Glob(root + pattern)) {
			threads, _ := os.ReadFile(list)
			for id := range strings.FieldsSeq(string(threads)) {
				status, _ := os.ReadFile("/proc/" + id + "/status")
				if _, state, ok := strings.Cut(string(status), "State:\t"); ok {
					letters += state[:1]
				}
			}
		}
	}
	return letters
}

// awaitStates waits until the threads have matched many times in a row, which a passing wait does not.
func awaitStates(t *testing.T, root, what string, match func(letters string) bool) {
	t.Helper()
	matches := 0
	testkit.Eventually(t, timeout, what, func() bool {
		if matches++; !match(states(root)) {
			matches = 0
		}
		return matches == 20
	})
}

func TestContainerEndsWhileItsWorkIsBlocked(t *testing.T) {
	testkit.Need(t, "mkfs.xfs", "mkfs.ext4", "unshare")
	for _, work := range []string{"tool", "grandchild", "call", "unmount"} {
		t.Run(work, func(t *testing.T) {
			dir, roots := t.TempDir(), newCgroups(t)
			disk, err := loopdisk.New(dir+"/disk", 320<<20)
			testkit.Check(t, err)
			defer disk.Close()
			input, said := startHost(t, dir, roots, "ACCESS=rw", workVariable+"="+work)
			if said != "ready\n" {
				t.Fatal(said)
			}
			testkit.Check(t, disk.Freeze())
			if fmt.Fprintln(input); work != "unmount" {
				awaitStates(t, roots[0], "the work blocks", func(s string) bool { return strings.Trim(s, "S") == "D" })
			}
			input.Close()
			for _, root := range roots {
				removeCgroups(t, root+"/container")
			}
			awaitStates(t, roots[0], "only the blocked thread remains", func(s string) bool { return strings.Trim(s, "Z") == "D" })
			testkit.Check(t, disk.Resume())
			awaitStates(t, roots[0], "no thread remains", func(s string) bool { return s == "" })
			if _, err := os.Stat(dir + "/disk/late"); err == nil {
				t.Error("the work has continued after the daemon's exit")
			}
		})
	}
}

func TestWarningIfChildrenCannotLeave(t *testing.T) {
	_, said := startHost(t, t.TempDir(), newCgroups(t), "ACCESS=ro", workVariable+"=none")
	if !strings.Contains(said, "cannot leave") || !strings.Contains(said, "read-only file system") {
		t.Errorf("the daemon said %q", said)
	}
}
