package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
	"github.com/gabion-storage/gabion/test/netns"
)

// strace's summary ends in a line "100.00 SECONDS USECS/CALL CALLS [ERRORS] total".
var straceTotal = regexp.MustCompile(`(?m)^100\.00\s+\S+\s+\S+\s+(\d+)\s.*total$`)

// countCalls runs the job once more with strace on the servers.
func (l load) countCalls(ctx context.Context, j job) (float64, error) {
	summary, err := os.CreateTemp("", "gabion-strace-*")
	if err != nil {
		return 0, err
	}
	defer func() { _ = os.Remove(summary.Name()) }()
	defer func() { _ = summary.Close() }()

	args := []string{"-f", "-c", "-o", summary.Name()}
	for _, pid := range l.pids() {
		args = append(args, "-p", strconv.Itoa(pid))
	}
	strace := exec.CommandContext(ctx, "strace", args...)
	if err := strace.Start(); err != nil {
		return 0, err
	}
	s, runErr := l.run(ctx, j)
	_ = strace.Process.Signal(syscall.SIGINT)
	_ = strace.Wait() // it ends with the signal
	if runErr != nil {
		return 0, runErr
	}
	text, err := os.ReadFile(summary.Name())
	if err != nil {
		return 0, err
	}
	m := straceTotal.FindSubmatch(text)
	if m == nil {
		return 0, errors.New("strace printed no total")
	}
	calls, err := strconv.ParseFloat(string(m[1]), 64)
	return calls / float64(s.Requests), err
}

// profile saves a CPU profile of each Go server in a file whose name starts with prefix.
func (l load) profile(ctx context.Context, prefix string, length time.Duration) error {
	var servers errgroup.Group
	for i, url := range l.targets[0].Pprof {
		transport := &http.Transport{TLSClientConfig: l.targets[0].PprofTLS, DisableKeepAlives: true}
		if os.Getenv(delayenv.Hosts) != "" {
			transport.DialContext = dialLocally(l.targets[0].PIDs[i])
		}
		client := &http.Client{Transport: transport}
		servers.Go(func() error {
			return download(ctx, client, fmt.Sprintf("%s/profile?seconds=%.0f", url, max(1, length.Seconds())), fmt.Sprintf("%s-n%d.pprof", prefix, i+1))
		})
	}
	return servers.Wait()
}

// dialLocally dials from the loopback address of a server's own host, because only that gets profiles.
func dialLocally(pid int) func(ctx context.Context, network, address string) (net.Conn, error) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}}
	return func(ctx context.Context, network, address string) (c net.Conn, err error) {
		err = netns.Do(fmt.Sprintf("/proc/%d/ns/net", pid), func() (err error) {
			c, err = dialer.DialContext(ctx, network, address)
			return err
		})
		return c, err
	}
}

func download(ctx context.Context, client *http.Client, url, path string) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	response, err := client.Do(request)
	if errors.Is(err, http.ErrSchemeMismatch) { // releases up to 0.5.0 have no TLS on this port
		request.URL.Scheme = "http"
		response, err = client.Do(request)
	}
	if err != nil {
		return err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s: %s", url, response.Status, body)
	}
	return os.WriteFile(path, body, 0o644)
}

// countFragments returns the number of extents that the file system keeps for a file.
func countFragments(path string) (int, error) {
	f, err := os.Open(path)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	const fsIocFiemap, fiemapFlagSync = 0xc020660b, 1
	// This is struct fiemap. Given no room for extents, the kernel only counts them.
	fiemap := struct {
		start, length          uint64
		flags, mapped, room, _ uint32
	}{length: ^uint64(0), flags: fiemapFlagSync}
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), fsIocFiemap, uintptr(unsafe.Pointer(&fiemap))); errno != 0 {
		return 0, fmt.Errorf("mapping %s: %w", path, errno)
	}
	return int(fiemap.mapped), nil
}
