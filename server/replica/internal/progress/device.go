package progress

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

const sectorSize = 512 // of the kernel's I/O statistics, whatever the device

// OfDevice returns what a block device has completed. It does not wait for the device. A file
// system without a single block device, such as btrfs, has no such statistics.
func OfDevice(device uint64) (w Work, ok bool) {
	stat, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(device), unix.Minor(device)))
	if err != nil {
		return Work{}, false
	}
	return parseStat(string(stat))
}

// parseStat reads the format of the kernel's Documentation/block/stat.rst. Sectors measure the
// writes, because a frozen file system still sends empty ones to flush the cache.
func parseStat(stat string) (w Work, ok bool) {
	var reads, sectorsRead, writes, sectorsWritten, ignored uint64
	if _, err := fmt.Sscan(stat, &reads, &ignored, &sectorsRead, &ignored, &writes, &ignored, &sectorsWritten); err != nil {
		return Work{}, false
	}
	w = Work{Written: sectorsWritten, Ops: reads + writes, Bytes: (sectorsRead + sectorsWritten) * sectorSize}
	return w, w.Ops > 0 // all zeros: queue/iostats is off
}
