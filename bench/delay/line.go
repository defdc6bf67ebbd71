package main

import (
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
)

const (
	maxPacket = 1 << 16
	// maxPackets bounds the packets in flight. The kernel queues further ones.
	maxPackets = 1024
	// idlePoll is how soon an idle line notices that it must stop.
	idlePoll = 100 * time.Millisecond
)

type packet struct {
	due    time.Time
	to     int // the device
	length int
	data   [maxPacket]byte
}

// line passes the packets between the hosts' TUN devices after a delay, in their order.
type line struct {
	tuns  []int // by host; -1 if it is not open
	delay time.Duration
	stop  atomic.Bool

	arrivals     []unix.PollFd
	flying, free []*packet
}

// during runs the line until f returns. It closes the devices when the line ends, so that f can make no
// further connection if the line fails.
func (l *line) during(f func() error) error {
	for _, tun := range l.tuns {
		l.arrivals = append(l.arrivals, unix.PollFd{Fd: int32(tun), Events: unix.POLLIN})
	}
	ended := make(chan error)
	go func() { ended <- errors.Join(l.run(), l.close()) }()
	err := f()
	l.stop.Store(true)
	return errors.Join(err, <-ended)
}

func (l *line) close() (err error) {
	for _, tun := range l.tuns {
		if tun >= 0 {
			err = errors.Join(err, unix.Close(tun))
		}
	}
	return err
}

func (l *line) run() error {
	runtime.LockOSThread()
	// By default, the kernel may extend each wait by 50 µs.
	if err := unix.Prctl(unix.PR_SET_TIMERSLACK, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("setting the timer slack: %w", err)
	}
	for !l.stop.Load() {
		if err := errors.Join(l.receive(), l.deliver(), l.wait()); err != nil {
			return fmt.Errorf("delaying packets: %w", err)
		}
	}
	return nil
}

// receive reads the devices that the last wait has found ready.
func (l *line) receive() error {
	for _, from := range l.arrivals {
		for from.Revents != 0 && len(l.flying) < maxPackets {
			if len(l.free) == 0 {
				l.free = append(l.free, new(packet))
			}
			p := l.free[len(l.free)-1]
			n, err := unix.Read(int(from.Fd), p.data[:])
			if errors.Is(err, unix.EAGAIN) {
				break
			}
			if err != nil {
				return err
			}
			if host, ok := destination(p.data[:n]); ok {
				p.due, p.to, p.length = time.Now().Add(l.delay), l.tuns[host], n
				l.flying, l.free = append(l.flying, p), l.free[:len(l.free)-1]
			}
			if err := l.deliver(); err != nil { // a burst must not make earlier packets late
				return err
			}
		}
	}
	return nil
}

// destination returns the host to which an IPv4 packet is addressed.
func destination(packet []byte) (host int, ok bool) {
	for host := 0; host < hostCount && len(packet) >= 20 && packet[0]>>4 == 4; host++ {
		if [4]byte(packet[16:]) == delayenv.Address(host).As4() {
			return host, true
		}
	}
	return 0, false
}

func (l *line) deliver() error {
	for len(l.flying) > 0 && time.Until(l.flying[0].due) <= 0 {
		p := l.flying[0]
		if _, err := unix.Write(p.to, p.data[:p.length]); err != nil && !errors.Is(err, unix.EIO) { // the link is down
			return err
		}
		l.flying, l.free = l.flying[1:], append(l.free, p)
	}
	return nil
}

// wait returns when a packet is due, or one can be received.
func (l *line) wait() error {
	limit, arrivals := idlePoll, l.arrivals
	if len(l.flying) > 0 {
		limit = max(0, time.Until(l.flying[0].due))
	}
	if len(l.flying) == maxPackets {
		arrivals = nil
	}
	timeout := unix.NsecToTimespec(limit.Nanoseconds())
	if _, err := unix.Ppoll(arrivals, &timeout, nil); err != nil && !errors.Is(err, unix.EINTR) {
		return err
	}
	return nil
}
