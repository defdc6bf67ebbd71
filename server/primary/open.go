package primary

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary/internal/core"
)

// errNoAccess is the one answer to an unknown volume, an unknown token and a revoked one.
var errNoAccess = fmt.Errorf("%w: no such volume, or the token is wrong or was revoked", block.ErrPermission)

// Open resolves an export name `<volume id>/<token>[/<cache epoch>/<session>]`
// for a stream, opening the volume first if need be. It waits until older
// sessions of the attachment are closed and drained. The stream's requests go
// to the returned Device, and its Disconnect must be called in the end. The
// token is written in base64 (URL alphabet, no padding).
//
// ErrPermission: no such volume, or the token is wrong or revoked (one answer
// for all three). ErrInvalid: not a name. ErrCacheLost: permanent. ErrStale: a
// newer session exists. ErrInUse: a plain client while a numbered session is
// open. ErrUnavailable: try again.
func (m *Manager) Open(ctx context.Context, exportName string, s block.Stream) (block.Device, error) {
	n, err := parseName(exportName)
	if err != nil {
		return nil, err
	}
	v, id, err := m.find(ctx, n)
	if err != nil {
		return nil, err
	}
	d := newDevice(v, s, n)
	d.conn.Attachment = id
	v.event(func(c *Core) { c.Connect(&d.conn) })
	select {
	case err = <-d.answer:
	case <-ctx.Done():
		d.Disconnect()
		err = fmt.Errorf("%w: volume %s did not answer in time", block.ErrUnavailable, n.volume)
	}
	if errors.Is(err, block.ErrNotFound) { // deleted meanwhile
		return nil, errNoAccess
	}
	if n.session == 0 && errors.Is(err, block.ErrStale) { // the volume has another primary: nothing is wrong with the name
		err = fmt.Errorf("%w: %v", block.ErrUnavailable, err)
	}
	if err != nil {
		return nil, err
	}
	v.awaitSize(ctx)
	return d, nil
}

// Describe checks the name as Open does and tells what it would, without a session.
func (m *Manager) Describe(ctx context.Context, exportName string) (block.Info, error) {
	n, err := parseName(exportName)
	if err != nil {
		return block.Info{}, err
	}
	mp, err := m.lookUp(ctx, n.volume)
	if err != nil {
		return block.Info{}, accessError(n.volume, err)
	}
	a, ok := findAttachment(&mp, n.digest)
	if !ok {
		return block.Info{}, errNoAccess
	}
	if n.session > 0 && n.epoch < mp.Volume.CacheEpoch {
		return block.Info{}, core.CacheLost(n.epoch, mp.Volume.CacheEpoch)
	}
	return core.DeviceInfo(&mp.Volume, a.ReadOnly, n.session), nil
}

// find is the open volume of a name whose token is right. Before it refuses it
// reads the map once: the attachment may be newer than what is known here.
func (m *Manager) find(ctx context.Context, n name) (*volume, block.AttachmentID, error) {
	if v := m.opened(n.volume); v != nil {
		if id, ok := v.authorize(n.digest); ok {
			return v, id, nil
		}
	}
	mp, err := m.lookUp(ctx, n.volume)
	if err != nil {
		return nil, block.AttachmentID{}, accessError(n.volume, err)
	}
	if _, ok := findAttachment(&mp, n.digest); !ok {
		return nil, block.AttachmentID{}, errNoAccess
	}
	v, err := m.openWith(ctx, mp)
	if errors.Is(err, block.ErrNotFound) { // the volume was there a moment ago, so it may be this node that is not known yet
		err = fmt.Errorf("%w: %v", block.ErrUnavailable, err)
	}
	if err != nil {
		return nil, block.AttachmentID{}, accessError(n.volume, err)
	}
	id, ok := v.authorize(n.digest)
	switch {
	case ok:
		return v, id, nil
	case v.over(): // it never learnt of this attachment; the next one will
		return nil, block.AttachmentID{}, fmt.Errorf("%w: volume %s is being opened anew", block.ErrUnavailable, n.volume)
	}
	return nil, block.AttachmentID{}, errNoAccess
}

// find is the attachment whose token has this digest, unless it is being detached.
func findAttachment(m *Map, digest [32]byte) (found Attachment, ok bool) {
	for _, a := range m.Attachments {
		if same := subtle.ConstantTimeCompare(a.TokenDigest[:], digest[:]); same == 1 && !a.Revoking {
			found, ok = a, true
		}
	}
	return found, ok
}

// accessError is what a client is told when the metadata service did not help.
func accessError(id block.VolumeID, err error) error {
	switch {
	case errors.Is(err, block.ErrNotFound):
		return errNoAccess
	case errors.Is(err, block.ErrShutdown):
		return err
	}
	return fmt.Errorf("%w: volume %s cannot be opened now: %w", block.ErrUnavailable, id, err)
}

// opened is the volume if it is open.
func (m *Manager) opened(id block.VolumeID) *volume {
	m.mu.Lock()
	defer m.mu.Unlock()
	o := m.volumes[id]
	if o == nil {
		return nil
	}
	select {
	case <-o.ready:
		return o.v
	default:
		return nil
	}
}

// open is the volume that mp is of, opened if need be: once, however many ask.
func (m *Manager) open(ctx context.Context, mp Map) (*volume, error) {
	id := mp.Volume.ID
	m.mu.Lock()
	if m.closed {
		m.mu.Unlock()
		return nil, core.ErrStopping
	}
	o := m.volumes[id]
	if o == nil {
		o = &opening{ready: make(chan struct{})}
		m.volumes[id] = o
		m.wg.Go(func() { m.grant(mp, o) })
	}
	m.mu.Unlock()
	select {
	case <-o.ready:
		return o.v, o.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// grant makes this server the primary of the volume that mp is of. The volume is
// ready with the grant: it answers sessions when it has taken over.
func (m *Manager) grant(mp Map, o *opening) {
	id := mp.Volume.ID
	ctx, cancel := context.WithTimeout(m.ctx, openTimeout)
	defer cancel()
	err := m.cfg.Fault.Hit("primary.open", id.String())
	if err == nil { // before the grant: what is refused again and again must not be a new generation each time
		err = m.cfg.Replicas.CheckUnwritten(ctx, id, mp.Members)
	}
	before := mp
	if err == nil {
		mp, err = queued(ctx, m.grants, func(ctx context.Context) (Map, error) { return m.cfg.Metadata.Grant(ctx, id) })
	}
	if err == nil && mp.Node != m.cfg.Node { // the map is newer than the grant: its generation is another's
		err = fmt.Errorf("%w: node %q was granted volume %s right after", block.ErrUnavailable, mp.Node, id)
	}
	m.mu.Lock()
	if err == nil && m.closed {
		err = core.ErrStopping
	}
	if err != nil {
		o.err = err
		delete(m.volumes, id)
		close(o.ready)
		if o.changed && !m.closed {
			m.check(id)
		}
		m.mu.Unlock()
		return
	}
	delete(m.dormant, id)
	o.v = newVolume(m, mp, before)
	changed := o.changed
	close(o.ready)
	m.mu.Unlock()
	m.log.Info("volume opened", "volume_id", id, "generation", mp.Generation)
	o.v.event(func(c *Core) {
		if changed {
			c.Changed()
		}
	})
}
