package main

import (
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/blockstat"
)

// devices are the numbers of block devices.
type devices []uint64

// deviceIO is the requests that block devices have completed.
type deviceIO struct{ reads, readBytes, writtenBytes, flushes float64 }

func (a deviceIO) since(b deviceIO) deviceIO {
	return deviceIO{a.reads - b.reads, a.readBytes - b.readBytes, a.writtenBytes - b.writtenBytes, a.flushes - b.flushes}
}

// completed sums the devices' counters. The number of a file system without a device adds nothing.
func (d devices) completed() (sum deviceIO) {
	for _, device := range d {
		s, _ := blockstat.Of(unix.Major(device), unix.Minor(device))
		sum.reads += float64(s.Reads)
		sum.readBytes += float64(s.ReadBytes)
		sum.writtenBytes += float64(s.WrittenBytes)
		sum.flushes += float64(s.Flushes)
	}
	return sum
}

// chargeDevices sets what a request has cost one replica, from the work of all replicas' devices.
func (s *Sample) chargeDevices(work deviceIO, replicas int) {
	reps := float64(max(1, replicas))
	s.DeviceFlushes = work.flushes / reps / float64(s.Requests)
	s.DeviceBytes = work.writtenBytes / reps / float64(s.Requests)
	s.Amplification = quotient(work.writtenBytes/reps, float64(s.WrittenBytes))
}
