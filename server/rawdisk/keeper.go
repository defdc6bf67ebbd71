package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	keeperTick   = 2 * time.Second
	longestDelay = 10 * time.Minute // between two attempts at anything
	soundAfter   = time.Hour        // without a remount, which ends the back-off
	minGrowth    = 64 << 20         // XFS cannot always use less
)

// KeeperConfig comes from the operator, never from the server.
type KeeperConfig struct {
	Host         *Host
	Listed       []string      // devices
	AllowFile    string        // has patterns of further devices that a request may name; may be missing
	TrimInterval time.Duration // 0: never
	Unit         string        // the systemd unit that must be enabled; empty: none
	Log          *slog.Logger
}

// Keeper remounts, grows and trims a server's file systems, and carries out its requests.
type Keeper struct {
	KeeperConfig
	tick    time.Duration
	systemd string                  // its directory in /etc
	retries map[block.UUID]*remount // used by tend only
	strides map[block.UUID]stride   // used by trim only

	mu       sync.Mutex
	failures map[chore]failure
}

// remount paces the attempts to mount one file system.
type remount struct {
	last    time.Time
	delay   time.Duration
	devices string // the inventory in which the last attempt did not find it; empty: it did
}

// chore is one kind of maintenance of one file system.
type chore struct {
	uuid block.UUID
	verb string
}

const grow, trim, unmount = "grow", "trim", "unmount"

type failure struct {
	at  time.Time
	err error
}

// NewKeeper returns a keeper that does nothing until Run, Serve or Handle is called.
func NewKeeper(c KeeperConfig) *Keeper {
	return &Keeper{
		KeeperConfig: c, tick: keeperTick, systemd: "/etc/systemd/system",
		retries: map[block.UUID]*remount{}, strides: map[block.UUID]stride{}, failures: map[chore]failure{},
	}
}

// Run maintains the file systems until ctx ends. It formats nothing.
func (k *Keeper) Run(ctx context.Context) {
	var loops sync.WaitGroup
	for _, task := range []func(context.Context, *fileSystem){k.tend, k.trimIfDue} {
		loops.Go(func() {
			for ; ctx.Err() == nil; wait.Sleep(ctx, k.tick) {
				k.each(ctx, task)
			}
		})
	}
	for wait.Sleep(ctx, k.tick) {
		k.finishReleases(ctx)
	}
	loops.Wait()
}

// finishReleases unmounts the released file systems whose unmount has failed or was interrupted.
func (k *Keeper) finishReleases(ctx context.Context) {
	r, err := k.Host.load()
	if err != nil {
		return // status reports it
	}
	for _, f := range r.FileSystems {
		if sys, dead := k.Host.mounted(f); !f.Released || sys == "" && !dead {
			continue
		}
		k.attempt(ctx, chore{f.UUID, unmount}, func() error {
			return k.Host.locked(ctx, func(r *record) error {
				if now := r.byUUID(f.UUID); now == nil || !now.Released {
					return nil
				}
				return k.Host.unmount(ctx, f)
			})
		})
	}
}

func (k *Keeper) newPass(h *Host, r *record) *pass {
	p := h.newPass(r, k.allowed())
	p.resident = true
	return p
}

func (k *Keeper) each(ctx context.Context, task func(context.Context, *fileSystem)) {
	r, err := k.Host.load()
	if err != nil {
		return // status reports it
	}
	for _, f := range r.FileSystems {
		if f.wanted() && ctx.Err() == nil {
			task(ctx, f)
		}
	}
}

// update changes a file system under the lock, unless it was released meanwhile.
func (k *Keeper) update(ctx context.Context, uuid block.UUID, change func(*pass, *fileSystem) error) error {
	return k.Host.locked(ctx, func(r *record) error {
		f := r.byUUID(uuid)
		if f == nil || !f.wanted() {
			return nil
		}
		err := change(k.newPass(k.Host, r), f)
		return errors.Join(err, k.Host.save(r))
	})
}

// tend does no I/O on a file system that works and fills its device.
func (k *Keeper) tend(ctx context.Context, f *fileSystem) {
	switch sys, dead := k.Host.mounted(f); {
	case sys == "":
		k.remount(ctx, f, dead)
	case device{sys: sys}.size() >= f.Size+minGrowth:
		k.attempt(ctx, chore{f.UUID, grow}, func() error { return k.grow(ctx, f, sys) })
	}
}

// due reports whether to try again. A search reads devices, so it waits for a change of them.
func (r *remount) due(now time.Time, devices string) bool {
	since := now.Sub(r.last)
	return since >= longestDelay || since >= r.delay && r.devices != devices
}

// tried doubles the delay even after a success, because each return of a failing disk costs a resync.
func (r *remount) tried(now time.Time, first time.Duration) {
	if now.Sub(r.last) >= soundAfter {
		r.delay = 0
	}
	r.last, r.delay, r.devices = now, min(max(2*r.delay, first), longestDelay), ""
}

func (k *Keeper) remount(ctx context.Context, f *fileSystem, dead bool) {
	if k.retries[f.UUID] == nil || f.Held { // no delay follows a repair
		k.retries[f.UUID] = &remount{}
	}
	retry, devices := k.retries[f.UUID], k.Host.inventory(f.Loop)
	due := retry.due(time.Now(), devices)
	if !due && !dead {
		return
	}
	err := k.update(ctx, f.UUID, func(p *pass, f *fileSystem) error {
		if _, dead := p.mounted(f); dead { // at once, so that a new drive can get the device's name
			return p.detach(ctx, f)
		}
		err := p.restore(ctx, f)
		if delete(p.record.Problems, f.key()); err != nil && ctx.Err() == nil {
			p.record.Problems[f.key()] = message(err)
		}
		return err
	})
	log := k.Log.With("device", f.Seen.Device, "path", k.Host.point(f))
	switch {
	case dead:
		log.Warn("unmounting a file system that has failed", "err", err)
	case f.Held:
	case errors.Is(err, block.ErrNotFound):
		retry.last, retry.devices = time.Now(), devices
	case err != nil:
		retry.tried(time.Now(), k.tick)
		log.Warn("cannot mount a file system again; will retry", "err", err)
	default:
		retry.tried(time.Now(), k.tick)
		log.Info("mounted a file system again")
	}
}

// inventory changes when a device arrives, leaves or comes back online. It is never empty.
func (h *Host) inventory(loop bool) string {
	lines := []string{"devices"}
	for _, d := range h.candidates(loop) {
		lines = append(lines, fmt.Sprintln(d.name(), d.size(), d.attribute("diskseq"), d.attribute("device/state")))
	}
	return strings.Join(lines, " ")
}

func (k *Keeper) grow(ctx context.Context, f *fileSystem, sys string) error {
	size := device{sys: sys}.size()
	if _, err := k.Host.runOnMount(ctx, f, "xfs_growfs", "-d"); err != nil {
		return err
	}
	k.Log.Info("a file system now fills its device", "path", k.Host.point(f), "length", size)
	return k.update(ctx, f.UUID, func(p *pass, f *fileSystem) error {
		f.Size = size
		p.observe(f, sys)
		return nil
	})
}

// attempt does a chore unless it has failed recently, and keeps its error for the status.
func (k *Keeper) attempt(ctx context.Context, c chore, do func() error) {
	if time.Since(k.failureOf(c).at) < longestDelay {
		return
	}
	err := do()
	sys, _ := k.Host.mounted(&fileSystem{UUID: c.uuid})
	k.mu.Lock()
	defer k.mu.Unlock()
	if delete(k.failures, c); err != nil && sys != "" && ctx.Err() == nil { // a failed disk has its own entry
		k.failures[c] = failure{time.Now(), err}
		k.Log.Warn("cannot maintain a file system; will retry", "task", c.verb, "err", err)
	}
}

func (k *Keeper) failureOf(c chore) failure {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.failures[c]
}

func (k *Keeper) status() (out Reply, err error) {
	r, err := k.Host.load()
	if err != nil {
		return out, err
	}
	for _, f := range r.FileSystems {
		if sys, _ := k.Host.mounted(f); sys == "" || !f.wanted() {
			continue
		}
		out.Mounted = append(out.Mounted, f.key())
		if f.Held {
			out.Warnings = append(out.Warnings, Warning{
				"The file system on " + f.Seen.Device + " is held for a repair, so it will not be mounted again.",
				"To end the hold, run " + k.Host.endHoldCommand(f) + " on the node.",
			})
		}
		for _, verb := range []string{grow, trim} {
			if err := k.failureOf(chore{f.UUID, verb}).err; err != nil {
				out.Warnings = append(out.Warnings, Warning{
					fmt.Sprintf("Gabion cannot %s the file system on %s: %s.", verb, f.Seen.Device, message(err)),
					"Check the kernel log. Gabion tries again within a day.",
				})
			}
		}
	}
	if k.Unit != "" && len(out.Mounted) > 0 {
		if links, _ := filepath.Glob(filepath.Join(k.systemd, "*", k.Unit)); len(links) == 0 {
			out.Warnings = append(out.Warnings, Warning{
				"Its block devices will not be mounted after a reboot, because " + k.Unit + " is not enabled.",
				"Run `systemctl enable " + k.Unit + "` on the node.",
			})
		}
	}
	return out, nil
}
