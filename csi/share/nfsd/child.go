package nfsd

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/namespace"
)

// The child process owns the server's namespaces and its control file system. The kernel stops the
// server when that is unmounted, and so at the latest when the child exits.
//
// The child writes one line when it is ready, with its descriptor of rpc_pipefs, and one for each
// command on its standard input. It exits at the end of the input.
const (
	childName = "gabion-nfsd" // argv[0]; the server's name and the directory follow

	commandStart    = "start"
	commandExpire   = "expire"
	commandEndGrace = "end-grace"
	answerOK        = "ok " // any other line is an error
)

const (
	port = 2049
	// threads is how many requests the server works on at once. Each takes about 1 MiB.
	threads = 16
	// leaseSeconds is how long a silent client keeps its locks. Clients renew after two thirds of
	// it.
	leaseSeconds = 60
	// graceSeconds is how long a new server waits for its clients at most.
	graceSeconds = 90
)

// A process started as the child serves and exits before main runs.
func init() {
	if len(os.Args) == 3 && os.Args[0] == childName {
		if err := serve(os.Args[1], os.Args[2]); err != nil {
			reply("", err)
			os.Exit(1)
		}
		os.Exit(0)
	}
}

func reply(text string, err error) {
	if err != nil {
		fmt.Println(strings.Join(strings.Fields(err.Error()), " "))
	} else {
		fmt.Println(answerOK + text)
	}
}

func serve(name, dir string) error {
	control, err := mountDetached("nfsd")
	if err != nil {
		return err
	}
	pipefs, err := mountDetached("rpc_pipefs")
	if err != nil {
		return err
	}
	size, err := openBlockSizeSetting()
	if err != nil {
		return err
	}
	if err := cmp.Or(unix.Sethostname([]byte(name)), raiseLoopback(), export(dir)); err != nil {
		return err
	}
	// The server would unregister the host's own NFS service if it found the socket of rpcbind.
	if err = unix.Fchdir(control); err == nil {
		err = unix.Chroot(".")
	}
	if err != nil {
		return fmt.Errorf("entering the control file system: %w", err)
	}
	reply(fmt.Sprint(pipefs), nil)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		switch command, argument, _ := strings.Cut(lines.Text(), " "); command {
		case commandStart:
			reply("", start(size))
		case commandExpire:
			reply("", expire(argument))
		case commandEndGrace:
			reply("", endGrace())
		}
	}
	return write("threads", "0")
}

// mountDetached returns a mount of this process's network namespace that no path leads to.
func mountDetached(kind string) (int, error) {
	config, err := unix.Fsopen(kind, unix.FSOPEN_CLOEXEC)
	if errors.Is(err, unix.ENODEV) {
		return 0, errors.New("this kernel lacks it: run modprobe nfsd")
	}
	if err != nil {
		return 0, fmt.Errorf("opening %s: %w", kind, err)
	}
	defer unix.Close(config)
	if err := unix.FsconfigCreate(config); err != nil {
		return 0, fmt.Errorf("creating %s: %w", kind, err)
	}
	return unix.Fsmount(config, unix.FSMOUNT_CLOEXEC, 0)
}

func raiseLoopback() error {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	lo, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	lo.SetUint16(unix.IFF_UP | unix.IFF_LOOPBACK)
	return unix.IoctlIfreq(fd, unix.SIOCSIFFLAGS, lo)
}

// export fills the caches that rpc.mountd would fill on demand. File system id 0 makes the
// directory the server's root, and keeps the device's number out of the file handles.
func export(dir string) error {
	const (
		forever = 4102444800 // the year 2100
		// NFSEXP_INSECURE_PORT, NFSEXP_NOSUBTREECHECK and NFSEXP_FSID. Without other flags it is
		// writable and synchronous, and root stays root.
		flags  = 0x2 | 0x400 | 0x2000
		nobody = 65534
	)
	channel := func(cache string) string { return "/proc/self/net/rpc/" + cache + "/channel" }
	return cmp.Or(
		write(channel("auth.unix.ip"), fmt.Sprintf("nfsd 127.0.0.1 %d gabion", forever)),
		write(channel("nfsd.export"), fmt.Sprintf(`gabion \x%x %d %d %d %d 0`, dir, forever, flags, nobody, nobody)),
		write(channel("nfsd.fh"), fmt.Sprintf(`gabion 1 \x00000000 %d \x%x`, forever, dir)))
}

func start(size blockSizeSetting) error {
	for _, setting := range [][2]string{
		{"versions", "-2 -3 +4 -4.0"},
		{"nfsv4leasetime", fmt.Sprint(leaseSeconds)},
		{"nfsv4gracetime", fmt.Sprint(graceSeconds)},
	} {
		if err := write(setting[0], setting[1]); err != nil {
			return err
		}
	}
	// The first port creates the server.
	if err := size.during(func() error { return write("portlist", fmt.Sprint("tcp ", port)) }); err != nil {
		return err
	}
	return write("threads", fmt.Sprint(threads))
}

func expire(suffix string) error {
	named := regexp.MustCompile(`(?m)^name: ".*` + regexp.QuoteMeta(suffix) + `"$`)
	clients, _ := filepath.Glob("clients/*") // the pattern is valid
	for _, client := range clients {
		info, err := os.ReadFile(client + "/info")
		if err == nil && named.Match(info) {
			err = write(client+"/ctl", "expire")
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, unix.ENXIO) { // it has just left
			return err
		}
	}
	return nil
}

func endGrace() error {
	if err := write("v4_end_grace", "Y"); !errors.Is(err, unix.EBUSY) { // it has ended already
		return err
	}
	return nil
}

// write writes one line to a file of the kernel.
func write(path, line string) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteString(line + "\n")
	return errors.Join(err, f.Close())
}

// blockSize limits reads and writes. The default depends on the machine's memory, but a client
// keeps what its first server has offered.
const blockSize = 1 << 20

// blockSizeSetting gives access to max_block_size, which belongs to the whole kernel. Each server
// copies it when it is created, and its namespace can no longer change it. So this is the control
// file system of another, empty namespace. Unmounting that of the host would stop the host's server.
type blockSizeSetting struct{ control int }

func openBlockSizeSetting() (s blockSizeSetting, err error) {
	err = namespace.Do("net", func() error { return unix.Unshare(unix.CLONE_NEWNET) }, func() error {
		s.control, err = mountDetached("nfsd")
		return err
	})
	return s, err
}

// during sets blockSize while create runs, restores the host's value, and closes the setting.
func (s blockSizeSetting) during(create func() error) error {
	defer unix.Close(s.control)
	var before uint64
	if err := s.access(func(f io.ReadWriter) error { _, err := fmt.Fscan(f, &before); return err }); err != nil {
		return err
	}
	if before == 0 { // no server has run yet, and the kernel does not accept this value back
		var info unix.Sysinfo_t
		if err := unix.Sysinfo(&info); err != nil {
			return err
		}
		before = defaultBlockSize(info.Totalram * uint64(info.Unit))
	}
	if err := s.set(blockSize); err != nil {
		return err
	}
	return errors.Join(create(), s.set(before))
}

// defaultBlockSize is the kernel's choice for a machine's bytes of memory. Recent kernels would go
// beyond 1 MiB.
func defaultBlockSize(memory uint64) uint64 {
	size := uint64(1 << 20)
	for size > memory/4096 && size > 8<<10 {
		size /= 2
	}
	return size
}

func (s blockSizeSetting) set(size uint64) error {
	return s.access(func(f io.ReadWriter) error { _, err := fmt.Fprintln(f, size); return err })
}

// access opens the file, which takes one request each time.
func (s blockSizeSetting) access(request func(io.ReadWriter) error) error {
	const name = "max_block_size"
	fd, err := unix.Openat(s.control, name, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("opening %s: %w", name, err)
	}
	f := os.NewFile(uintptr(fd), name)
	return errors.Join(request(f), f.Close())
}
