package sim

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// handle is the primary's handle on a replica, either local or over a link.
type handle struct {
	*replica.Replica // of the open instance that was sealed
	volume           block.VolumeID
	disk             *disk
	near             *server // where the primary runs
	life             int     // of that process
	link             *link   // nil: the disk is the primary's own
}

// reach returns a handle on a disk's replica, or nil if no server has opened that disk.
func (v *volume) reach(id block.DiskID) *handle {
	d := v.net.disk(id)
	if d == nil {
		return nil
	}
	m := &handle{volume: v.id, disk: d, near: v.server, life: v.life}
	if d.host != v.host {
		m.link = v.net.connect(v.server, d)
		m.link.handle = m
	}
	return m
}

// open finds the replica in the process that has the disk.
func (m *handle) open(v core.VolumeInfo) (err error) {
	d := m.disk
	if !d.isOpen() {
		return fmt.Errorf("%w: disk %d", block.ErrUnavailable, d.n)
	}
	desc := image.Description{ID: v.ID, Name: v.Name, Size: v.Size, Version: v.Version}
	if v.Preallocate {
		desc.Policy = map[string]string{image.PreallocateKey: "true"}
	}
	m.Replica, err = d.store.Replica(desc, d.id)
	return err
}

// Remote reports whether the replica is behind a link. The simulator carries requests over it itself.
func (m *handle) Remote() bool { return m.link != nil }

// Close ends the link of a remote replica. Requests already sent may still take effect.
func (m *handle) Close() { m.link.fail("closed") }

// linkOf returns the link to a remote replica, and otherwise nil. m may be nil.
func linkOf(m replicaio.Replica) *link {
	if m == nil {
		return nil
	}
	return handleOf(m).link
}

func handleOf(m replicaio.Replica) *handle { return m.(*handle) }

func (m *handle) Inspect(ctx context.Context, q block.Inspection, found []block.Inspected) error {
	m.disk.compared += q.Blocks().Bytes() / blockSize
	return m.Replica.Inspect(ctx, q, found)
}

func (m *handle) Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error {
	m.disk.compared += length / blockSize
	return m.Replica.Digest(ctx, g, seed, off, length, sums)
}

// Reserve takes credit on a local disk. A remote write takes its credit on arrival.
func (m *handle) Reserve(io *block.IO) error {
	if m.link != nil {
		return nil
	}
	return m.Replica.Reserve(io)
}

func (m *handle) Release(io *block.IO) {
	if m.link == nil {
		m.Replica.Release(io)
	}
}

func (m *handle) Write(io *block.IO) error {
	if m.link != nil {
		if err := m.Replica.Reserve(io); err != nil {
			return err
		}
	}
	return m.Replica.Write(io)
}

// chains reports whether the driver chains an early sync to its write. The real one does so over a
// link, and locally while the disk is fast.
func (m *handle) chains(write block.Sequence) bool {
	return m.link != nil || write%2 == 0
}

// expect makes sure that answer is called at most once, over a link exactly once.
func (m *handle) expect(answer func(error)) func(error) {
	if m.link != nil {
		return m.link.expect(answer)
	}
	return answer
}

// there runs f on the replica's node; here runs it on the primary's node.
func (m *handle) there(d time.Duration, f func()) {
	if m.link != nil {
		m.link.there(d, f)
		return
	}
	m.near.after(d, f)
}

func (m *handle) here(d time.Duration, f func()) {
	if m.link != nil {
		m.link.here(d, f)
		return
	}
	m.near.after(d, func() {
		if !m.disk.host.dead {
			m.near.post(m.life, f)
		}
	})
}
