package plugin

import (
	"context"
	"errors"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/internal/wait"
)

// This file keeps volumes from delaying the host's shutdown; see "The host's shutdown" in
// nbd/kernel/DESIGN.md. Nothing here has an effect unless the host's init process is stopping.

const (
	// stallLimit is how long a volume may go unanswered during a shutdown. It exceeds a failover.
	stallLimit = 15 * time.Second
	stallCheck = 2 * time.Second

	// A stopping plugin serves on until the volumes have been idle for quietTime, but at most for
	// quietLimit. Their users may have received their signal at the same moment.
	quietTime  = 3 * time.Second
	quietLimit = 4 * quietTime
	// syncLimit lets the stalled volumes be given up first, since they block the flush of the others.
	syncLimit = stallLimit + 2*stallCheck

	stalledReason = "the host is shutting down, and no server answers"
	endedReason   = "the host is shutting down"
)

// hostStopping returns false if it cannot find out, because a mere restart must fail no I/O.
func (p *Plugin) hostStopping(ctx context.Context) bool {
	stopping, err := p.Machine.HostStopping(ctx)
	if err != nil && ctx.Err() == nil {
		p.warnOfInit.Do(func() {
			p.log.Warn("cannot tell whether the host is shutting down, so volumes may delay that", "err", err)
		})
	}
	return stopping
}

// endStalls gives up the volumes that no server answers, if the host is shutting down.
func (p *Plugin) endStalls(ctx context.Context) {
	wait.Every(ctx, stallCheck, func() {
		devices, shares := p.Devices.Manager.Stalled(stallLimit), p.Devices.shares.Load()
		var mounts []block.VolumeID
		if shares != nil {
			mounts = shares.Stalled(stallLimit)
		}
		if len(devices)+len(mounts) == 0 || !p.hostStopping(ctx) {
			return
		}
		if shares != nil { // first, so that no other node gets the errors of a failed device
			shares.GiveUp(append(mounts, devices...), stalledReason)
		}
		p.failDevices(ctx, devices, stalledReason)
	})
}

func (p *Plugin) failDevices(ctx context.Context, ids []block.VolumeID, reason string) {
	var all sync.WaitGroup
	for _, id := range ids {
		all.Go(func() {
			if err := p.Devices.Manager.Fail(ctx, id, reason); err != nil && !errors.Is(err, block.ErrInUse) {
				p.log.Warn("cannot disconnect a device, which may delay the host's shutdown", "volume_id", id, "err", err)
			}
		})
	}
	all.Wait()
}

// settle runs before the plugin stops. If the host is shutting down, it lets the users of the
// volumes finish, and writes out what they have left in the page cache.
func (p *Plugin) settle(ctx context.Context) {
	if !p.supervising.Load() || !p.hostStopping(ctx) {
		return
	}
	p.log.Info("the host is shutting down")
	p.shuttingDown.Store(true)
	before, exists := p.Devices.traffic()
	if !exists {
		return
	}
	for end := time.Now().Add(quietLimit); time.Now().Before(end) && wait.Sleep(ctx, quietTime); {
		now, _ := p.Devices.traffic()
		if now == before && !now.mounted {
			break
		}
		before = now
	}
	ctx, cancel := context.WithTimeout(ctx, syncLimit)
	defer cancel()
	if _, err := syncers().RunContext(ctx, struct{}{}); err != nil {
		p.log.Warn("cannot flush the volumes; writes that their users have not flushed may be lost", "err", err)
	}
}

// traffic changes while the volumes of this machine are busy.
type traffic struct {
	completed uint64 // requests of all devices
	mounted   bool   // an NFS mount is connected, and needs the plugin for its unmount
}

// traffic also reports whether the machine has any volume.
func (d *Devices) traffic() (t traffic, exists bool) {
	devices, _ := d.Manager.Devices() // releaseDevices reports the error
	for _, device := range devices {
		if n, err := d.Kernel.Node(device.Index); err == nil {
			t.completed += n.Completed
		}
	}
	if shares := d.shares.Load(); shares != nil {
		t.mounted = shares.Connected()
	}
	return t, t.mounted || len(devices) > 0
}

// syncers describes the child processes that flush all file systems. That also reaches those that
// only a container still has mounted.
func syncers() child.Kind[struct{}, struct{}] {
	return child.Kind[struct{}, struct{}]{Name: "gabion-sync-all", Sentinels: []error{block.ErrIO}}
}

func init() {
	syncers().Serve(func(none struct{}) (struct{}, error) {
		unix.Sync()
		unix.Sync() // NFS commits only what the first call has written
		return none, nil
	})
}

// releaseDevices disconnects all devices if the host is shutting down. No process will reconnect
// them, and systemd would wait for them without a time limit.
func (p *Plugin) releaseDevices(ctx context.Context) error {
	if !p.shuttingDown.Load() {
		return nil
	}
	devices, err := p.Devices.Manager.Devices()
	var ids []block.VolumeID
	for _, d := range devices {
		ids = append(ids, d.Volume)
	}
	p.failDevices(context.WithoutCancel(ctx), ids, endedReason) // until the process exits, after its grace period
	return err
}
