package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/netns"
)

func needDevice(t *testing.T) {
	t.Helper()
	testkit.Need(t, "ip")
	testkit.Need(t, "unshare")
	tun, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err == nil {
		err = errors.Join(tun.Close(), exec.Command("unshare", "--net", "true").Run())
	}
	if err != nil {
		t.Skipf("it needs root and /dev/net/tun: %v", err)
	}
}

func TestPacketsBetweenHostsAreDelayedAndIntact(t *testing.T) {
	needDevice(t)
	const roundTrip = 40 * time.Millisecond
	sent := make([]byte, 1<<20)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(sent)
	testkit.Check(t, onHosts(roundTrip, func(pids []int) error {
		var listener net.Listener
		if err := netns.Do(fmt.Sprintf("/proc/%d/ns/net", pids[2]), func() (err error) {
			listener, err = net.Listen("tcp", delayenv.Address(2).String()+":0")
			return err
		}); err != nil {
			return err
		}
		defer listener.Close()
		go func() {
			if conn, err := listener.Accept(); err == nil {
				_, _ = conn.Write(sent) // the reader reports a failure
				_ = conn.Close()
			}
		}()
		began := time.Now()
		conn, err := net.DialTimeout("tcp", listener.Addr().String(), time.Minute)
		if err != nil {
			return err
		}
		defer conn.Close()
		if took := time.Since(began); took < roundTrip {
			t.Errorf("the handshake took only %v", took)
		}
		if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
			return err
		}
		received, err := io.ReadAll(conn)
		if !bytes.Equal(received, sent) {
			t.Errorf("the %d bytes that arrived differ from those sent", len(received))
		}
		return err
	}))
}

func TestCommandRunsOnTheFirstHost(t *testing.T) {
	needDevice(t)
	const script = `set -e $BENCH_HOSTS; [ "$(uname -n) $(nsenter -t $3 -u uname -n) $BENCH_DELAY" = "h1 h3 200µs" ]
		ip route get 10.77.6.1 | grep -q 'dev lo'; nsenter -t $2 -n ip route get 10.77.6.3 | grep -q ` + device + `; exit 7`
	if code, err := run([]string{"200us", "sh", "-c", script}); err != nil || code != 7 {
		t.Errorf("got %d, %v; want the command's exit code 7", code, err)
	}
}

// The command's child sends SIGTERM to this process, and then needs the network to clean up.
func TestSignalReachesChildrenAndWaitsForThem(t *testing.T) {
	needDevice(t)
	route := filepath.Join(t.TempDir(), "route")
	const child = `trap 'ip route get 10.77.6.2 >"$1"; exit' TERM; kill $2; for i in $(seq 600); do sleep 0.1; done`
	code, err := run([]string{"200us", "sh", "-c", `sh -c "$1" child "$2" $PPID; exit 9`, "parent", child, route})
	if err != nil || code != 128+15 {
		t.Errorf("got %d, %v; want the exit code of SIGTERM", code, err)
	}
	if seen, err := os.ReadFile(route); !bytes.Contains(seen, []byte(device)) {
		t.Errorf("the child's cleanup saw the route %q, %v", seen, err)
	}
}

func TestBadArgumentsAreRefused(t *testing.T) {
	for _, args := range []string{"", "200us", "200 true", "-1ms true", "2s true"} {
		if _, err := run(strings.Fields(args)); err == nil || !strings.Contains(err.Error(), "200us") {
			t.Errorf("%q: got %v, want an error with an example", args, err)
		}
	}
}
