// Package blockstat reads a block device's I/O statistics, which never waits for the device. The
// kernel's Documentation/block/stat.rst has the format.
package blockstat

import (
	"fmt"
	"os"
	"strconv"
	"strings"
)

const sectorSize = 512 // of the statistics, whatever the device

// Stat is all zeros if the device's queue/iostats is off.
type Stat struct {
	Completed
	InFlight uint64
}

// Completed counts the requests that have succeeded or failed. Linux counts discards from 4.19, and
// flushes from 5.5.
type Completed struct {
	Reads, Writes, Discards, Flushes uint64
	ReadBytes, WrittenBytes          uint64
	// Millis sums the latencies of the reads and writes, and FlushMillis those of the flushes. They
	// wrap, as in the kernel.
	Millis, FlushMillis uint32
}

// Of returns the statistics of the device with that number.
func Of(major, minor uint32) (Stat, error) {
	stat, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", major, minor))
	if err != nil {
		return Stat{}, err
	}
	return Parse(string(stat))
}

// Parse parses the contents of a device's stat file.
func Parse(stat string) (Stat, error) {
	const oldestFormat = 11 // fields
	fields := strings.Fields(stat)
	if len(fields) < oldestFormat {
		return Stat{}, fmt.Errorf("the device statistics have %d fields, not at least %d", len(fields), oldestFormat)
	}
	var f [17]uint64
	for i := range min(len(fields), len(f)) {
		var err error
		if f[i], err = strconv.ParseUint(fields[i], 10, 64); err != nil {
			return Stat{}, fmt.Errorf("field %d of the device statistics: %w", i+1, err)
		}
	}
	return Stat{InFlight: f[8], Completed: Completed{
		Reads: f[0], Writes: f[4], Discards: f[11], Flushes: f[15],
		ReadBytes: f[2] * sectorSize, WrittenBytes: f[6] * sectorSize, Millis: uint32(f[3] + f[7]), FlushMillis: uint32(f[16]),
	}}, nil
}
