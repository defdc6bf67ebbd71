package progress

import (
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/blockstat"
)

// OfDevice returns what a block device has completed. It does not wait for the device. A file
// system without a single block device, such as btrfs, has no such statistics.
func OfDevice(device uint64) (w Work, ok bool) {
	stat, _ := blockstat.Of(unix.Major(device), unix.Minor(device))
	return workOf(stat.Completed)
}

// workOf measures the writes in bytes, because a frozen file system still sends empty ones to flush
// the cache.
func workOf(c blockstat.Completed) (w Work, ok bool) {
	w = Work{
		Written: c.WrittenBytes, Ops: c.Reads + c.Writes, Bytes: c.ReadBytes + c.WrittenBytes, Millis: c.Millis,
		Flushes: c.Flushes, FlushMillis: c.FlushMillis,
	}
	return w, w.Ops > 0
}
