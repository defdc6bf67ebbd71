package sim

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/replica"
)

// scheduled is a replica below production's scheduler. It turns the workers into events, and watches
// the posted operations.
type scheduled struct {
	*replica.Replica
	handle *handle
	kind   kind
	commit bool // the operation is a write with a chained sync
}

// start starts a read or write, as the primary's driver and a link's server do. Each has its own
// scheduler, so that its worker is delayed separately.
func (m *handle) start(k kind, io *block.IO, commit bool, done func(error)) {
	s := &scheduled{Replica: m.Replica, handle: m, kind: k, commit: commit}
	iosched.New(s.spawn).Queue(s).Start(iosched.Request{
		Context: context.Background(), IO: io, Reserved: m.link == nil && io.Op.Mutates(), Done: &result{disk: m.disk, done: done},
	}, nil)
}

// spawn runs a worker once the disk lets it. Its call takes effect atomically.
func (s *scheduled) spawn(worker func()) {
	d := s.handle.disk
	life := d.host.server.life
	d.do(s.kind, func() {
		if d.host.server.life == life && !d.host.dead {
			worker()
			d.reopenIfEnded()
		}
	})
}

// TryReserve implements iosched.Replica. Production's estimate would miss that a scenario has just
// filled the disk, because the loop that refreshes it does not run here.
func (s *scheduled) TryReserve(io *block.IO) bool { return s.Reserve(io) == nil }

// Execute implements iosched.Replica. The sync of a commit stays a separate event, so that faults can
// fall between the two.
func (s *scheduled) Execute(t block.Transfer) (bool, error) {
	if t.Wait != block.WaitForNothing {
		return s.Replica.Execute(t)
	}
	p, volume, io := s.handle.disk.posted, s.handle.volume, t.IO
	t.Commit, t.Done = s.commit && p.chance(75), &posting{Completion: t.Done, on: p, volume: volume}
	if accepted, err := s.Replica.Execute(t); !accepted {
		return false, err
	}
	p.count("posted: %s", io.Op)
	p.meet(volume, "another operation")
	p.running[volume]++
	return true, nil
}

// Submit implements iosched.Replica. It sometimes waits, as the readers of connections do.
func (s *scheduled) Submit(bool) {
	d := s.handle.disk
	s.Replica.Submit(d.posted.chance(20))
	d.reopenIfEnded()
}

// posting counts the end of a posted operation.
type posting struct {
	block.Completion
	on     *postedIO
	volume block.VolumeID
}

func (p *posting) Complete(err error) {
	p.on.running[p.volume]--
	if err != nil && !p.on.disk.host.dead {
		p.on.count("posted: failed retry")
	}
	p.Completion.Complete(err)
}

// result implements block.Completion. Like the real drivers, it reports the result in Settle.
type result struct {
	disk *disk
	done func(error)

	err                error
	completed, settled bool
}

func (r *result) Complete(err error) {
	if r.completed {
		r.disk.host.failf("disk %d: an operation was completed twice", r.disk.n)
	}
	r.completed, r.err = true, err
}

func (r *result) Settle() {
	if !r.completed || r.settled {
		r.disk.host.failf("disk %d: an operation was settled twice, or before its completion", r.disk.n)
	}
	r.settled = true
	r.done(r.err)
}
