package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/blockstat"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/netns"
)

const (
	linkRate = 100_000_000 / 8
	diskRate = 8 * mib
	rawTime  = 5 * time.Second
)

// bottleneck is a kind of hardware that can be slow.
type bottleneck interface {
	fmt.Stringer
	setSlow(slow bool) error
	// raw measures, without Gabion, how many bytes per second can reach all three replicas.
	raw(ctx context.Context) (float64, error)
}

type links struct{ *site }

func (links) String() string { return "links" }

func (l links) setSlow(slow bool) (err error) {
	var rate int64
	if slow {
		rate = linkRate
	}
	for _, rack := range l.racks {
		err = errors.Join(err, rack.Limit(rate))
	}
	return err
}

// raw streams from the primary to both secondaries at once, and returns the mean rate.
func (l links) raw(ctx context.Context) (float64, error) {
	var streams errgroup.Group
	var received [2]int64
	for i, to := range l.racks[1:] {
		streams.Go(func() (err error) {
			received[i], err = stream(ctx, l.racks[0], to)
			return err
		})
	}
	err := streams.Wait()
	return float64(received[0]+received[1]) / 2 / rawTime.Seconds(), err
}

// stream returns how many bytes one TCP connection delivers in rawTime.
func stream(ctx context.Context, from, to *cluster.Rack) (int64, error) {
	file := func(r *cluster.Rack) string { return fmt.Sprintf("/proc/%d/ns/net", r.Namespace()) }
	var listener net.Listener
	if err := netns.Do(file(to), func() (err error) {
		listener, err = net.Listen("tcp", to.Address+":0")
		return err
	}); err != nil {
		return 0, err
	}
	defer listener.Close()
	sender, err := netns.Dialer(file(from))(ctx, "tcp", listener.Addr().String())
	if err != nil {
		return 0, err
	}
	defer sender.Close()
	receiver, err := listener.Accept()
	if err != nil {
		return 0, err
	}
	defer receiver.Close()
	go func() {
		for data, err := payload(mib), error(nil); err == nil; {
			_, err = sender.Write(data)
		}
	}()
	if err := receiver.SetReadDeadline(time.Now().Add(rawTime)); err != nil {
		return 0, err
	}
	n, err := io.Copy(io.Discard, receiver)
	if errors.Is(err, os.ErrDeadlineExceeded) {
		err = nil
	}
	return n, err
}

type disks struct{ *site }

func (disks) String() string { return "disks" }

func (d disks) setSlow(slow bool) error {
	var pace loopdisk.Pace
	if slow {
		pace.Rate = diskRate
	}
	for _, disk := range d.site.disks {
		disk.SetPace(pace)
	}
	return nil
}

// raw keeps direct writes in flight on one disk. Each disk stores every write, and all are alike.
func (d disks) raw(context.Context) (float64, error) {
	disk := d.site.disks[0]
	before, err := writtenTo(disk)
	if err != nil {
		return 0, err
	}
	began := time.Now()
	stop, err := disk.Occupy(2 * mib)
	if err != nil {
		return 0, err
	}
	time.Sleep(rawTime)
	stopErr := stop()
	after, err := writtenTo(disk)
	return float64(after-before) / time.Since(began).Seconds(), errors.Join(stopErr, err)
}

func writtenTo(disk *loopdisk.Disk) (uint64, error) {
	var info unix.Stat_t
	if err := unix.Stat(disk.Point, &info); err != nil {
		return 0, err
	}
	stat, err := blockstat.Of(unix.Major(info.Dev), unix.Minor(info.Dev))
	return stat.WrittenBytes, err
}
