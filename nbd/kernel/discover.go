package kernel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cenkalti/backoff/v7"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// found is a Gabion device discovered at the start of an operation.
type found struct {
	Node
	rec    *record
	lost   bool // the record was missing, so rec holds only kernel state
	zombie bool
}

// find returns a volume's devices: the connected one, if any, zombies, and devices of other
// attachments. The caller holds the volume's lock.
func (m *Manager) find(ctx context.Context, id block.VolumeID) ([]found, error) {
	if err := m.awaitConnects(ctx, id); err != nil {
		return nil, err
	}
	places, err := m.cfg.Kernel.Places()
	if err != nil {
		return nil, err
	}
	var all []found
	for _, p := range places {
		i, ours := ParseBackend(p.Backend)
		if !ours || !p.Configured || i.Volume != id {
			continue
		}
		d, err := m.recognise(ctx, p, i)
		if errors.Is(err, block.ErrNotFound) { // gone meanwhile
			continue
		}
		if err != nil {
			return nil, err
		}
		all = append(all, d)
	}
	return all, nil
}

// awaitConnects waits until no CONNECT for the volume is in progress. The driver creates the device
// even if the caller has timed out or was killed. It handles one call at a time, so a reply to a
// probe proves that earlier calls have finished.
func (m *Manager) awaitConnects(ctx context.Context, id block.VolumeID) error {
	kept, err := m.state.of(id)
	if err != nil {
		return err
	}
	for _, r := range kept {
		if r.Phase != phaseConnecting || r.Index < 0 {
			continue
		}
		if err := m.probe(ctx, r.Index, r.Backend()); err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	return nil
}

// probe asks the driver whether a device is connected. ErrNotFound: it is not.
func (m *Manager) probe(ctx context.Context, index int, backend string) error {
	return m.calls.do(ctx, call{name: "probing " + devicePath(index), do: func() error {
		return m.cfg.Kernel.Reconfigure(index, backend, Change{})
	}})
}

// recognise matches a device with its record, and probes the driver if the record cannot tell
// whether it is a zombie.
func (m *Manager) recognise(ctx context.Context, p Place, i Identity) (found, error) {
	n, err := m.cfg.Kernel.Node(p.Index)
	if err == nil && n.Place != p {
		err = fmt.Errorf("%w: %s has been reused for another device", block.ErrNotFound, devicePath(p.Index))
	}
	d := found{Node: n}
	if err != nil {
		return d, err
	}
	r, err := m.state.load(i)
	if err != nil && !errors.Is(err, block.ErrCorrupt) {
		return d, err
	}
	if err != nil {
		m.cfg.Log.Warn("cannot read a device's state file; rebuilding it", "volume_id", i.Volume, "device", devicePath(n.Index), "err", err)
	}
	if r != nil && r.Index == n.Index {
		d.rec, r.Size = r, n.Size
		if r.Phase == phaseConnected {
			return d, nil
		}
	} else {
		d.rec, d.lost = m.rebuilt(n, i), true
	}
	err = m.probe(ctx, n.Index, n.Backend)
	d.zombie = errors.Is(err, block.ErrNotFound)
	if err != nil && !d.zombie {
		return d, err
	}
	exists, err := m.exists(d.rec)
	if err == nil && !exists {
		err = fmt.Errorf("%w: %s is gone", block.ErrNotFound, d.rec.path())
	}
	return d, err
}

// rebuilt reconstructs a device's record from kernel state.
func (m *Manager) rebuilt(n Node, i Identity) *record {
	r := m.newRecord(i)
	r.Index, r.Phase, r.Size, r.BlockSize = n.Index, phaseConnected, n.Size, cmp.Or(n.BlockSize, block.SizeQuantum)
	r.Connections = max(n.Queues, 1) // a device of an older release has one for each queue
	return r
}

func (m *Manager) newRecord(i Identity) *record {
	return &record{
		Version: recordVersion, Identity: i, Index: -1,
		Connections: 1, Timeout: olderTimeout, DeadTimeout: m.cfg.DeadTimeout, KeyLimit: socket.KeyLimit,
	}
}

// adopt takes over a device that has no record or whose creation was interrupted. It updates the
// record and restores the device's configured timeout.
func (m *Manager) adopt(ctx context.Context, d found) error {
	r := d.rec
	r.Refused = ""
	if err := m.restoreTimeout(ctx, r); err != nil {
		return err
	}
	m.cfg.Log.Info("adopted", "volume_id", r.Volume, "device", r.path())
	return nil
}

// attachment queries the metadata service. An answer from a cluster other than the devices' own is
// returned as an error, because it proves nothing about them.
func (m *Manager) attachment(ctx context.Context, id block.VolumeID) (Attachment, error) {
	a, err := m.cfg.Metadata.Attachment(ctx, id)
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return a, err
	}
	m.informed.Store(true)
	kept, stateErr := m.state.of(id)
	if stateErr != nil {
		return Attachment{}, stateErr
	}
	for _, r := range kept {
		if wrong := r.foreign(a, err); wrong != nil {
			return Attachment{}, wrong
		}
	}
	return a, err
}

// foreign returns an error if a metadata answer does not come from the record's cluster.
func (r *record) foreign(a Attachment, err error) error {
	switch {
	case r.Cluster.IsZero() || a.Cluster == r.Cluster:
		return nil
	case a.Cluster.IsZero():
		return fmt.Errorf("%w: the metadata service has not confirmed that it is cluster %s, to which %s belongs: %v", block.ErrUnavailable, r.Cluster, r.path(), err)
	}
	return fmt.Errorf("%w: %s belongs to cluster %s, but the metadata service to cluster %s: correct the server "+
		"addresses, or run `gabion detach --give-up %[2]s` if the device's cluster no longer exists",
		block.ErrPrecondition, r.path(), r.Cluster, a.Cluster)
}

// learn updates the record from a metadata answer.
func (r *record) learn(a Attachment) {
	r.Token, r.Addresses, r.Cluster = a.Token, a.Addresses, a.Cluster
}

// tryLast moves a server to the end of the address list.
func (r *record) tryLast(server string) {
	if i := slices.Index(r.Addresses, server); i >= 0 {
		r.Addresses = append(slices.Delete(slices.Clone(r.Addresses), i, i+1), server)
	}
}

// knows reports whether the record is already up to date with a.
func (r *record) knows(a Attachment) bool {
	return r.Token == a.Token && slices.Equal(r.Addresses, a.Addresses) && r.Cluster == a.Cluster
}

// verdict returns the reason why a metadata answer permanently fails a device, or "".
func (r *record) verdict(a Attachment, err error) string {
	switch {
	case errors.Is(err, block.ErrNotFound):
		return "the volume is not attached to this node any more, or was deleted"
	case err != nil:
		return ""
	case a.ID != r.Attachment:
		return "the device's attachment has ended, and the volume has a new one"
	case a.Epoch > r.Epoch:
		return lostReason
	}
	return ""
}

const lostReason = "the servers lost data that was acknowledged and not flushed"

// inquiry is a metadata query that runs in the background.
type inquiry struct {
	m      *Manager
	id     block.VolumeID
	answer chan answer // result of the query in progress, or nil
	next   time.Time   // earliest time of the next query
	delays backoff.ExponentialBackOff
}

func newInquiry(m *Manager, id block.VolumeID) *inquiry {
	delays := backoff.ExponentialBackOff{InitialInterval: inquiryPauseFirst, Multiplier: 2, MaxInterval: inquiryPauseLast}
	return &inquiry{m: m, id: id, delays: delays}
}

type answer struct {
	Attachment
	err error
}

const (
	inquiryTimeout   = 5 * time.Second
	inquiryBriefWait = 700 * time.Millisecond // the service may first need to detect a dead server

	inquiryPauseFirst = 200 * time.Millisecond // delay between queries; it doubles
	inquiryPauseLast  = 30 * time.Second
)

var errNoAnswer = fmt.Errorf("%w: the metadata service has not answered yet", block.ErrUnavailable)

// errAsked means that the next metadata query is not due yet.
var errAsked = fmt.Errorf("%w: waiting before the next query to the metadata service", block.ErrUnavailable)

// getBriefly is get, for callers that can proceed without the answer. It waits briefly, and only
// for a query that it started.
func (q *inquiry) getBriefly(ctx context.Context) (Attachment, error) {
	if q.answer != nil {
		return q.get(ctx, 0)
	}
	return q.get(ctx, inquiryBriefWait)
}

// get waits up to timeout for the answer. ErrUnavailable: there is none yet, and the query
// continues. Repeated queries back off while a problem persists.
func (q *inquiry) get(ctx context.Context, timeout time.Duration) (Attachment, error) {
	if q.answer == nil && time.Now().Before(q.next) {
		return Attachment{}, errAsked
	}
	if q.answer == nil {
		said := make(chan answer, 1)
		q.answer = said
		q.m.running.Go(func() {
			ctx, cancel := context.WithTimeout(q.m.life, inquiryTimeout)
			defer cancel()
			a, err := q.m.attachment(ctx, q.id)
			said <- answer{a, err}
		})
	}
	if timeout == 0 && len(q.answer) == 0 {
		return Attachment{}, errNoAnswer
	}
	select {
	case a := <-q.answer:
		q.answer = nil
		q.next = time.Now().Add(q.delays.NextBackOff())
		return a.Attachment, a.err
	case <-time.After(timeout):
	case <-ctx.Done():
	}
	return Attachment{}, errNoAnswer
}

// FindAll is Find for every volume, in one pass over the devices and in no particular order. It
// omits a volume that has an unreadable device, and returns the others together with the error.
func (m *Manager) FindAll() ([]Device, error) {
	places, err := m.cfg.Kernel.Places()
	if err != nil {
		return nil, err
	}
	best := map[block.VolumeID]Device{}
	var unreadable []block.VolumeID
	var errs []error
	for _, p := range places {
		i, ours := ParseBackend(p.Backend)
		if !ours {
			continue
		}
		switch d, err := m.device(p.Index); {
		case errors.Is(err, block.ErrNotFound): // it has disappeared
		case err != nil:
			unreadable, errs = append(unreadable, i.Volume), append(errs, fmt.Errorf("device of volume %s: %w", i.Volume, err))
		default:
			if other, has := best[d.Volume]; !has || usableFirst(d, other) < 0 {
				best[d.Volume] = d
			}
		}
	}
	for _, id := range unreadable {
		delete(best, id)
	}
	return slices.Collect(maps.Values(best)), errors.Join(errs...)
}
