package testkit

import (
	"fmt"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

// Terminal opens a pseudo-terminal. A test types at and reads from the screen, and gives the other end
// to a program.
func Terminal(t *testing.T, columns, rows uint16) (screen, program *os.File) {
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	Check(t, err)
	t.Cleanup(func() { _ = screen.Close() })
	fd := int(screen.Fd())
	Check(t, unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	Check(t, unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Col: columns, Row: rows}))
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	Check(t, err)
	program, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	Check(t, err)
	return screen, program
}
