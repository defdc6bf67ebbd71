package stored

import (
	"errors"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// isolated names the directory that a child process of Isolate mounts on Root.
const isolated = "GABION_TEST_STORED_ROOT"

// Isolate runs the test again in a child process, and reports whether the caller is that process.
// The child has its own network, host name and /dev/shm, and an empty Root. Its servers can therefore
// use the stored addresses, and reach no other process through them.
func Isolate(t *testing.T) bool {
	t.Helper()
	if dir := os.Getenv(isolated); dir != "" {
		testkit.Check(t, errors.Join(
			unix.Mount(dir, Root, "", unix.MS_BIND, ""),
			unix.Mount("tmpfs", "/dev/shm", "tmpfs", 0, ""), // the servers name its files by their disk ids
			unix.Sethostname([]byte("consumer")),
			startLoopback(),
		))
		return true
	}
	only := "^" + strings.ReplaceAll(regexp.QuoteMeta(t.Name()), "/", "$/^") + "$"
	cmd := exec.CommandContext(t.Context(), "/proc/self/exe", "-test.run", only)
	cmd.Env = append(os.Environ(), isolated+"="+t.TempDir())
	cmd.Stdout, cmd.Stderr = t.Output(), t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Unshareflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWNET | syscall.CLONE_NEWUTS, Pdeathsig: syscall.SIGKILL,
	}
	if os.Geteuid() != 0 {
		cmd.SysProcAttr.Cloneflags = syscall.CLONE_NEWUSER
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Geteuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getegid(), Size: 1}}
	}
	if err := cmd.Start(); err != nil {
		testkit.Unavailable(t, "cannot create namespaces: "+err.Error())
	}
	testkit.Check(t, cmd.Wait())
	return false
}

func startLoopback() error {
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	request := testkit.Must(unix.NewIfreq("lo"))
	request.SetUint16(unix.IFF_UP)
	return errors.Join(unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, request), unix.Close(socket))
}
