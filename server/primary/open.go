package primary

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// errNoAccess is the same for an unknown volume, an unknown token and a revoked token.
var errNoAccess = fmt.Errorf("%w: no such volume, or the token is wrong or was revoked", block.ErrPermission)

// Open connects a stream to the export `<volume id>/<token>[/<cache epoch>/<session>]`, opening the
// volume if necessary. The token is in unpadded URL-safe base64. Open waits until older sessions of
// the attachment are closed and drained. The caller submits requests to the returned Device and
// must finally call its Disconnect. The errors are:
//
//   - ErrPermission: the volume does not exist, or the token is wrong or revoked.
//   - ErrInvalid: the name is malformed.
//   - ErrCacheLost: the cache epoch has ended. This is permanent.
//   - ErrStale: a newer session exists.
//   - ErrInUse: a plain client connected while a numbered session is open.
//   - ErrUnavailable: try again.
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
	v.event(func(c *core.Core) { c.Connect(&d.conn) })
	select {
	case err = <-d.answer:
	case <-ctx.Done():
		d.Disconnect()
		err = fmt.Errorf("%w: volume %s did not answer in time", block.ErrUnavailable, n.volume)
	}
	if errors.Is(err, block.ErrNotFound) { // deleted meanwhile
		return nil, errNoAccess
	}
	// For a plain client, ErrStale only means that the volume has another primary.
	if n.session == 0 && errors.Is(err, block.ErrStale) {
		err = fmt.Errorf("%w: %v", block.ErrUnavailable, err)
	}
	if err != nil {
		return nil, err
	}
	v.awaitSize(ctx)
	return d, nil
}

// Describe checks an export name like Open and returns its properties without opening a session.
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

// find checks a name's token and returns the open volume. It reads the map before rejecting a
// token, because the attachment may be newer than the core's state.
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
	// The volume just existed, so this node may not be registered yet.
	if errors.Is(err, block.ErrNotFound) {
		err = fmt.Errorf("%w: %v", block.ErrUnavailable, err)
	}
	if err != nil {
		return nil, block.AttachmentID{}, accessError(n.volume, err)
	}
	id, ok := v.authorize(n.digest)
	switch {
	case ok:
		return v, id, nil
	case v.ask((*core.Core).Over) != nil: // it ended before it learnt of the attachment; its successor will know it
		return nil, block.AttachmentID{}, fmt.Errorf("%w: volume %s is being reopened; retry", block.ErrUnavailable, n.volume)
	}
	return nil, block.AttachmentID{}, errNoAccess
}

// findAttachment returns the attachment whose token has this digest, unless it is being detached.
func findAttachment(m *core.Map, digest [32]byte) (found core.Attachment, ok bool) {
	for _, a := range m.Attachments {
		if same := subtle.ConstantTimeCompare(a.TokenDigest[:], digest[:]); same == 1 && !a.Revoking {
			found, ok = a, true
		}
	}
	return found, ok
}

// accessError converts a failed lookup or open into the error for the client.
func accessError(id block.VolumeID, err error) error {
	switch {
	case errors.Is(err, block.ErrNotFound):
		return errNoAccess
	case errors.Is(err, block.ErrShutdown):
		return err
	}
	return fmt.Errorf("%w: volume %s cannot be opened now: %w", block.ErrUnavailable, id, err)
}

// opened returns the volume if it is open, or nil.
func (m *Manager) opened(id block.VolumeID) *volume {
	m.mu.Lock()
	defer m.mu.Unlock()
	if o := m.volumes[id]; o != nil {
		return o.v
	}
	return nil
}

// open returns the volume that mp describes, opening it if necessary. Concurrent callers share one
// attempt.
func (m *Manager) open(ctx context.Context, mp core.Map) (*volume, error) {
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

// grant makes this server the primary of the volume that mp describes. The entry is ready after the
// grant, but sessions are answered only after the takeover.
func (m *Manager) grant(mp core.Map, o *opening) {
	id := mp.Volume.ID
	ctx, cancel := context.WithTimeout(m.ctx, openTimeout)
	defer cancel()
	err := m.cfg.Fault.Hit(faultpoint.PrimaryOpen, id.String())
	if err == nil { // check first, so that repeated failures do not each consume a generation
		err = m.cfg.Replicas.CheckUnwritten(ctx, id, mp.Replicas)
	}
	before := mp
	if err == nil {
		mp, err = queued(ctx, m.grants, func(ctx context.Context) (core.Map, error) { return m.cfg.Metadata.Grant(ctx, id) })
	}
	if err == nil && mp.Node != m.cfg.Node { // the map already shows a later grant
		err = fmt.Errorf("%w: node %q became the primary of volume %s while it was being opened here", block.ErrUnavailable, mp.Node, id)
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
	o.v.event(func(c *core.Core) {
		if changed {
			c.Changed()
		}
	})
}

// briefWait bounds the waits of a new connection for a pending ConfirmSize, and of BLOCK_STATUS for
// a lease.
const briefWait = time.Second

// beginResize marks a ConfirmSize as pending until the returned function is called.
func (v *volume) beginResize() (end func()) {
	ch := make(chan struct{})
	v.mu.Lock()
	v.resizing = ch
	v.mu.Unlock()
	return func() {
		v.mu.Lock()
		v.resizing = nil
		v.mu.Unlock()
		close(ch)
	}
}

// awaitSize waits for a pending ConfirmSize. A resize call returns when the command is applied,
// slightly before this server learns of it, and its caller expects a new connection to see the new
// size. The wait is bounded, so connections succeed without the metadata service.
func (v *volume) awaitSize(ctx context.Context) {
	v.mu.Lock()
	ch := v.resizing
	v.mu.Unlock()
	if ch != nil {
		wait.SleepOr(ctx, briefWait, ch)
	}
}

// maxName bounds an export name, in bytes. It fits two numbers, an id and the longest token.
const maxName = 256

// name is a parsed export name. It holds the token's digest, never the token.
type name struct {
	volume  block.VolumeID
	digest  [32]byte
	epoch   block.CacheEpoch    // numbered sessions
	session block.SessionNumber // 0: plain
}

var errName = fmt.Errorf("%w: an export name is <volume id>/<token>, or <volume id>/<token>/<cache epoch>/<session>", block.ErrInvalid)

// parseName accepts the one canonical form only. Its errors do not repeat the
// name, which holds a secret.
func parseName(s string) (name, error) {
	if len(s) > maxName {
		return name{}, errName
	}
	parts := strings.Split(s, "/")
	if len(parts) != 2 && len(parts) != 4 {
		return name{}, errName
	}
	id, err := block.ParseUUID(parts[0])
	if err != nil {
		return name{}, errName
	}
	token, err := base64.RawURLEncoding.Strict().DecodeString(parts[1])
	if err != nil || len(token) == 0 || strings.ContainsAny(parts[1], "\r\n") {
		return name{}, errName
	}
	n := name{volume: block.VolumeID{UUID: id}, digest: sha256.Sum256(token)}
	if len(parts) == 4 {
		epoch, ok1 := parseNumber(parts[2])
		session, ok2 := parseNumber(parts[3])
		if !ok1 || !ok2 {
			return name{}, errName
		}
		n.epoch, n.session = block.CacheEpoch(epoch), block.SessionNumber(session)
	}
	return n, nil
}

// TokenOf returns the volume in an export name and the SHA-256 digest of its token, unless the name
// is malformed.
func TokenOf(export string) (volume block.VolumeID, digest [32]byte, ok bool) {
	n, err := parseName(export)
	return n.volume, n.digest, err == nil
}

// parseNumber accepts a positive decimal number without a sign or leading zeros.
func parseNumber(s string) (uint64, bool) {
	n, err := strconv.ParseUint(s, 10, 64)
	return n, err == nil && n > 0 && s[0] != '0' && s[0] != '+'
}
