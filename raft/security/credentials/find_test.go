package credentials

import (
	"errors"
	"io"
	"net"
	"os"
	"runtime"
	"strconv"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

const stranger = 54321

// as runs f as another user, on a thread that ends with it.
func as(t *testing.T, uid int, f func()) {
	done := make(chan unix.Errno)
	go func() {
		runtime.LockOSThread()
		_, _, errno := unix.RawSyscall(unix.SYS_SETRESUID, ^uintptr(0), uintptr(uid), ^uintptr(0))
		if errno == 0 {
			f()
			unix.RawSyscall(unix.SYS_SETRESUID, ^uintptr(0), 0, ^uintptr(0)) // the main thread would not end
		}
		done <- errno
	}()
	if errno := <-done; errno != 0 {
		t.Fatal(errno)
	}
}

func TestAnotherUserCannotPoseAsTheLocalServer(t *testing.T) {
	if os.Geteuid() != 0 {
		testkit.Unavailable(t, "only root can listen as another user")
	}
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	for _, c := range []struct {
		name      string
		uid, sudo int
		trusted   bool
	}{{"own", 0, 0, true}, {"before sudo", stranger, stranger, true}, {"stranger", stranger, stranger + 1, false}} {
		t.Run(c.name, func(t *testing.T) {
			t.Setenv("SUDO_UID", strconv.Itoa(c.sudo))
			var port, local net.Listener
			as(t, c.uid, func() {
				port = testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
				local = testkit.Must(trust.ListenLocal(port))
			})
			defer port.Close()
			go func() {
				if conn, err := local.Accept(); err == nil {
					io.WriteString(conn, "/chosen/by/the/listener\n")
					conn.Close()
				}
			}()
			servers := []string{port.Addr().String()}
			if path, found := trust.Local(t.Context(), servers); found != c.trusted {
				t.Errorf("root borrows %q: %t", path, found)
			}
			local.Close()

			s := testkit.Must(Find(t.Context(), "", servers))
			if _, err := s.ClientTLS(); err != nil {
				t.Errorf("with the server named: %v", err)
			}
			s.CheckOwnerOf(port.Addr().(*net.TCPAddr).AddrPort())
			check := func(when string) {
				if _, err := s.ClientTLS(); c.trusted && err != nil || !c.trusted && !errors.Is(err, block.ErrPermission) {
					t.Errorf("%s: %v", when, err)
				}
			}
			check("while it listens")
			defer testkit.Must(net.Dial("tcp", servers[0])).Close()
			var accepted net.Conn
			as(t, c.uid, func() { accepted = testkit.Must(port.Accept()) })
			defer accepted.Close()
			port.Close()
			check("after it has accepted and stopped listening")
		})
	}
}
