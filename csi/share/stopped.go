package share

import (
	"context"
	"errors"
	"math"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/blockstat"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	// probeEvery is the interval of probeExt4.
	probeEvery = 10 * time.Second
	// recordTime is how long ext4 gets to record its error on the device, for e2fsck.
	recordTime = time.Second
)

// errStopped ends an export, because only a new mount revives its file system.
var errStopped = errors.New("its file system has stopped after an error, and will be checked and mounted again; " +
	"that node's kernel log has the cause")

// watchFileSystem ends the export as soon as an error stops its file system. Until then, the NFS
// server passes errors on to the applications.
func (e *export) watchFileSystem() {
	point := exportPoint(e.rec.Staging)
	table, _ := host.Table() // without it, only a shutdown is noticed here
	entry, _ := table.At(point)
	if entry.Type == string(mount.Ext4) {
		go e.probeExt4(entry)
	}
	first, _ := host.Usage(point) // a mount that was not checked can start with an error count
	for wait.Sleep(e.ctx, checkEvery) {
		if now, err := host.Usage(point); errors.Is(err, mount.ErrShutDown) || entry.StopsOnError && now.Errors > first.Errors {
			e.stop(errStopped)
		}
	}
}

// cutOffStopped reports a stopped file system, and fails its device before the unmount. If only some
// writes fail, as on a full disk, an unmount can mark ext4 as recovered while its journal still has
// data. That needs a manual repair, whereas a crash does not.
func (v *volume) cutOffStopped(ctx context.Context) {
	v.mu.Lock()
	v.failure = errStopped
	v.mu.Unlock()
	v.svc.reportSoon()
	wait.Sleep(ctx, recordTime)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	_ = v.svc.cfg.Devices.Fail(ctx, v.id, "its file system stopped after an error") // the unstage reports what matters
}

// probeExt4 notices the stops that ext4 does not count: a shutdown, and a journal that has aborted
// with no later write. Testing the journal writes to it, so an idle volume is spared that.
func (e *export) probeExt4(entry mount.Entry) {
	for tested := uint64(math.MaxUint64); wait.Sleep(e.ctx, probeEvery); {
		p := probe{Point: entry.Point, Journal: writesTo(entry.Number) != tested}
		if stopped, _ := prober().Run(p); stopped {
			e.stop(errStopped)
		}
		if p.Journal {
			tested = writesTo(entry.Number)
		}
	}
}

// writesTo returns the number of writes that a device has completed or failed, or 0.
func writesTo(device mount.Number) uint64 {
	stat, _ := blockstat.Of(device.Major, device.Minor)
	return stat.Writes
}

// probe is a test of a mounted ext4 that changes no file. It may wait for the device.
type probe struct {
	Point   string
	Journal bool // start and commit an empty transaction
}

func prober() child.Call[probe, bool] {
	return child.Call[probe, bool]{Name: "probe an export", Sentinels: []error{block.ErrIO}, Func: hasStopped}
}

func init() { prober().Register() }

func hasStopped(_ context.Context, p probe) (bool, error) {
	const absent = "trusted.gabion.absent"
	root, err := unix.Open(p.Point, unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return false, err
	}
	defer unix.Close(root)
	if p.Journal {
		err = errors.Join(unix.Fremovexattr(root, absent), unix.Fsync(root))
	} else {
		_, err = unix.Fgetxattr(root, absent, nil)
	}
	return errors.Is(err, unix.EIO) || errors.Is(err, unix.EROFS), nil
}
