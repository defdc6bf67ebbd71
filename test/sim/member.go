package sim

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
)

// member is the primary's handle on a replica, either local or over a link.
type member struct {
	*replica.Copy // of the open instance that was sealed
	volume        block.VolumeID
	disk          *disk
	near          *server // where the primary runs
	life          int     // of that process
	link          *link   // nil: the disk is the primary's own
}

// reach returns a handle on a disk's replica, or nil if no server has opened that disk.
func (v *volume) reach(id block.DiskID) *member {
	d := v.net.disk(id)
	if d == nil {
		return nil
	}
	m := &member{volume: v.id, disk: d, near: v.server, life: v.life}
	if d.host != v.host {
		m.link = v.net.connect(v.server, d)
		m.link.member = m
	}
	return m
}

// open finds the replica in the process that has the disk.
func (m *member) open(v core.VolumeInfo) (err error) {
	d := m.disk
	if !d.isOpen() {
		return fmt.Errorf("%w: disk %d", block.ErrUnavailable, d.n)
	}
	desc := image.Description{ID: v.ID, Name: v.Name, Size: v.Size, Version: v.Version}
	if v.Preallocate {
		desc.Policy = map[string]string{image.PreallocateKey: "true"}
	}
	m.Copy, err = d.store.Copy(desc, d.id)
	return err
}

// asMember returns the interface that the core sees: a Poster for a remote replica.
func (m *member) asMember() core.Member {
	if m.link != nil {
		return far{m}
	}
	return m
}

// far is a remote replica. The simulator carries its requests over the link itself.
type far struct{ *member }

var _ core.Poster = far{}

func (far) Post(*block.IO, block.Completion) { panic("sim: nothing is posted to a link") }

// Err reports whether the link has ended.
func (f far) Err() error {
	if f.link.broken {
		return f.link.lost()
	}
	return nil
}

// Close ends the link. Requests already sent may still take effect.
func (f far) Close() { f.link.fail("closed") }

// linkOf returns the link to a remote replica, and otherwise nil. m may be nil.
func linkOf(m core.Member) *link {
	if m == nil {
		return nil
	}
	return memberOf(m).link
}

// memberOf is the inverse of asMember.
func memberOf(m core.Member) *member {
	if f, ok := m.(far); ok {
		return f.member
	}
	return m.(*member)
}

func (m *member) Inspect(ctx context.Context, q block.Inspection, found []block.Inspected) error {
	m.disk.compared += q.Blocks().Bytes() / blockSize
	return m.Copy.Inspect(ctx, q, found)
}

func (m *member) Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error {
	m.disk.compared += length / blockSize
	return m.Copy.Digest(ctx, g, seed, off, length, sums)
}

// Reserve takes credit on a local disk. A remote write takes its credit on arrival.
func (m *member) Reserve(io *block.IO) error {
	if m.link != nil {
		return nil
	}
	return m.Copy.Reserve(io)
}

func (m *member) Release(io *block.IO) {
	if m.link == nil {
		m.Copy.Release(io)
	}
}

func (m *member) Write(io *block.IO) error {
	if m.link != nil {
		if err := m.Copy.Reserve(io); err != nil {
			return err
		}
	}
	return m.Copy.Write(io)
}

// chains reports whether the driver chains an early sync to its write. The real one does so over a
// link, and locally while the disk is fast.
func (m *member) chains(write block.Sequence) bool {
	return m.link != nil || write%2 == 0
}

// expect makes sure that answer is called at most once, over a link exactly once.
func (m *member) expect(answer func(error)) func(error) {
	if m.link != nil {
		return m.link.expect(answer)
	}
	return answer
}

// there runs f on the replica's node; here runs it on the primary's node.
func (m *member) there(d time.Duration, f func()) {
	if m.link != nil {
		m.link.there(d, f)
		return
	}
	m.near.after(d, f)
}

func (m *member) here(d time.Duration, f func()) {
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
