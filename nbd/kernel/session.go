package kernel

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/pojntfx/go-nbd/pkg/protocol"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
	"github.com/gabion-storage/gabion/nbd/kernel/internal/ktls"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	// longWait is a wait for a session after which the list of servers may be outdated.
	longWait     = 10 * time.Second
	maxDoublings = 24 // enough to exceed a session number taken from any other clock
)

// session holds one session's connections to a server until they are passed to the kernel.
type session struct {
	sockets []Socket
	export  client.Export
	server  string
	tls     bool
}

func (s *session) ids() []SocketID {
	var ids []SocketID
	for _, k := range s.sockets {
		ids = append(ids, k.ID())
	}
	return ids
}

func (s *session) close() {
	for _, k := range s.sockets {
		_ = k.Close()
	}
}

// assign enters a session in the record. The driver must not have its sockets yet.
func (m *Manager) assign(r *record, s *session) {
	r.Server, r.Sockets, r.TLS, r.Negotiated = s.server, s.ids(), s.tls, nil
	r.Indirect, r.Guarded = s.server != r.Addresses[0], r.TLS && m.cfg.Kernel.NeedsGuard()
	if s.tls {
		for _, info := range m.sockets(r) {
			r.Negotiated = append(r.Negotiated, info.Taken)
		}
	}
}

// openSession opens a session on the first server that accepts it. Each session number is recorded
// before use, so that none is reused.
func (m *Manager) openSession(ctx context.Context, r *record) (*session, error) {
	if len(r.Addresses) == 0 {
		return nil, fmt.Errorf("%w: no server of volume %s is known", block.ErrUnavailable, r.Volume)
	}
	if err := m.cfg.Faults.Hit(faultpoint.KernelDial, r.Volume.String()); err != nil {
		return nil, err
	}
	policy, err := m.policy().forSession(r)
	if err != nil {
		return nil, err
	}
	var failure error
	for _, address := range r.Addresses {
		began := time.Now()
		s, err := m.awaitSession(ctx, r, address, policy)
		if errors.Is(err, ktls.ErrUnsupported) { // no other server can help
			return nil, err
		}
		if err != nil && failure != nil && ctx.Err() != nil {
			return nil, fmt.Errorf("%v; %w", failure, err)
		}
		if err == nil || ctx.Err() != nil {
			return s, err
		}
		if failure == nil {
			failure = err
		} else {
			failure = fmt.Errorf("%w; %w", failure, err)
		}
		if errors.Is(err, alive.ErrReplaced) || time.Since(began) > longWait {
			// The next try starts with the primary, or without the metadata service with the others.
			if r.tryLast(address); r.Phase != phaseConnecting {
				m.write(r)
			}
			break
		}
	}
	return nil, failure
}

// errNoAccess means that a server reported an unknown attachment, or lost unflushed data in its
// cache epoch. Any process could be listening at that address, so the metadata service must confirm
// it.
var errNoAccess = fmt.Errorf("%w: the server denied access", block.ErrUnavailable)

func denied(err error) bool {
	return errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrCacheLost)
}

// awaitSession opens a session at one server, which may have to drain older sessions or take the
// volume over behind a slow disk. It waits while the server lives and the primary stays the same.
func (m *Manager) awaitSession(ctx context.Context, r *record, address string, policy socket.DialPolicy) (s *session, err error) {
	volume, known := r.Volume, r.Addresses[0]
	replaced := func(ctx context.Context) bool {
		a, err := m.attachment(ctx, volume)
		return err == nil && len(a.Addresses) > 0 && a.Addresses[0] != known && a.Addresses[0] != address
	}
	err = m.servers.Open(ctx, address, replaced, func(ctx context.Context) (err error) {
		s, err = m.openAt(ctx, r, address, policy)
		return err
	})
	return s, err
}

func (m *Manager) openAt(ctx context.Context, r *record, address string, policy socket.DialPolicy) (*session, error) {
	number := max(r.Session+1, block.SessionNumber(time.Now().UnixMilli()))
	for doubled := 0; ; doubled++ {
		r.Session = number
		if err := m.state.save(r); err != nil && r.Phase == phaseConnecting {
			return nil, err
		}
		s, err := m.dialSession(ctx, r, r.target(address, policy))
		if denied(err) {
			return nil, fmt.Errorf("%w: %v", errNoAccess, err)
		}
		// The server answers ErrInvalid if it has seen a higher session number.
		if !errors.Is(err, block.ErrInvalid) || doubled == maxDoublings || number > math.MaxUint64/2 {
			return s, err
		}
		number *= 2
	}
}

// dialSession opens the connections of one session number, all at once.
func (m *Manager) dialSession(ctx context.Context, r *record, target client.Target) (*session, error) {
	sockets := make([]Socket, r.Connections)
	exports := make([]client.Export, r.Connections)
	errs := make([]error, r.Connections)
	var wg sync.WaitGroup
	for i := range sockets {
		wg.Go(func() { sockets[i], exports[i], errs[i] = m.cfg.Dialer.Dial(ctx, target) })
	}
	wg.Wait()
	sockets = slices.DeleteFunc(sockets, func(k Socket) bool { return k == nil })
	s := &session{sockets: sockets, export: exports[0], server: target.Address, tls: target.TLS != nil}
	err := firstError(errs)
	if err == nil {
		err = r.suits(exports)
	}
	if err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// firstError prefers an error that the metadata service must confirm, and otherwise returns the
// first.
func firstError(errs []error) error {
	return cmp.Or(errs[max(0, slices.IndexFunc(errs, denied)):]...)
}

// target names the record's newest session at a server.
func (r *record) target(address string, policy socket.DialPolicy) client.Target {
	export := fmt.Sprintf("%s/%s/%d/%d", r.Volume, string(r.Token), r.Epoch, r.Session)
	return client.Target{Network: "tcp", Address: address, Export: export, TLS: policy, Patient: r.patient()}
}

const (
	flagHas   = uint16(1)
	flagMulti = protocol.NEGOTIATION_REPLY_FLAGS_CAN_MULTI_CONN
	// neededFlags are required for the guarantees that a file system expects of the device.
	neededFlags = flagHas | wire.TransFlush | wire.TransFUA | flagMulti
	// knownFlags are the flags that may be passed to the driver.
	knownFlags = neededFlags | wire.TransReadOnly | wire.TransTrim | wire.TransWriteZeroes
)

// suits checks that the export, as described on every connection, is compatible with the record's
// device. A device's properties are fixed, except that Resize can grow it.
func (r *record) suits(told []client.Export) error {
	e := told[0]
	switch {
	case slices.ContainsFunc(told, func(o client.Export) bool { return o != e }):
		return fmt.Errorf("%w: the server's connections describe volume %s differently", block.ErrCorrupt, r.Volume)
	case e.Flags&neededFlags != neededFlags:
		return fmt.Errorf("%w: the export's flags %#x lack some of %#x (flush, FUA, multi-conn)", block.ErrUnsupported, e.Flags, neededFlags)
	case e.MinBlock > r.BlockSize || e.Size%r.BlockSize != 0:
		return fmt.Errorf("%w: an export of %d bytes with block size %d cannot back a device with block size %d", block.ErrCorrupt, e.Size, e.MinBlock, r.BlockSize)
	case r.Phase == phaseConnecting && e.Size != r.Size:
		return fmt.Errorf("%w: the server reports a volume size of %d bytes, but the metadata service reports %d", block.ErrCorrupt, e.Size, r.Size)
	case e.Size < r.Size:
		return fmt.Errorf("%w: the server reports a volume size of %d bytes, but the device has %d", block.ErrCorrupt, e.Size, r.Size)
	case r.Flags != 0 && (e.Flags^r.Flags)&knownFlags != 0:
		return fmt.Errorf("%w: the export's flags are %#x, but the device was created with %#x", block.ErrUnsupported, e.Flags, r.Flags)
	}
	return nil
}

// Dialer opens sessions at servers.
type Dialer interface {
	// Dial connects to a server and opens an export with simple replies, so that the socket can be
	// passed to the kernel. With t.TLS, the kernel encrypts it. ctx bounds both steps. Errors are
	// those of client.Negotiate, or wrap block.ErrUnavailable or, if the kernel lacks TLS,
	// block.ErrPrecondition.
	Dial(ctx context.Context, t client.Target) (Socket, client.Export, error)
	// Reach returns nil if the server at an address sends an NBD greeting.
	Reach(ctx context.Context, address string) error
}

var errDowngrade = fmt.Errorf("%w: the device uses TLS, but this process has no credentials: restart it with --credentials",
	block.ErrUnavailable)

// tlsPolicy holds the answers of Config.TLS at one moment.
type tlsPolicy struct {
	config   *tls.Config
	err      error
	plainNBD bool
	// The cluster has not answered yet, so the policy may be unaware of plain NBD.
	tentative bool
}

func (m *Manager) policy() (p tlsPolicy) {
	p.tentative = !m.informed.Load()
	if m.cfg.TLS != nil {
		p.config, p.err = m.cfg.TLS.ClientTLS()
		p.plainNBD = m.cfg.TLS.PlainNBD()
	}
	return p
}

// forSession returns the policy for all sockets of a device's next session. Nil means plain.
func (p tlsPolicy) forSession(r *record) (socket.DialPolicy, error) {
	switch {
	case r.knownPlain() && (p.err != nil || p.tentative):
		return nil, nil
	case p.err != nil: // as text, because its sentinel says nothing about the volume
		return nil, fmt.Errorf("%w: the TLS credentials are not usable: %v", block.ErrUnavailable, p.err)
	case p.config != nil:
		return socket.Fixed(p.config), nil
	case r.TLS && !p.plainNBD:
		return nil, errDowngrade
	}
	return nil, nil
}

// knownPlain reports whether an existing device's last session was plain. A record that was rebuilt
// from kernel state has no flags, and knows nothing about that session.
func (r *record) knownPlain() bool { return !r.TLS && r.Phase != phaseConnecting && r.Flags != 0 }

// switches reports whether a device should switch from plain to TLS, or back. It ignores
// tentative, because a switch starts with a metadata query.
func (p tlsPolicy) switches(r *record) bool {
	p.tentative = false
	policy, err := p.forSession(r)
	return err == nil && (policy != nil) != r.TLS
}
