package kernel_test

import (
	"context"
	"crypto/tls"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
)

// tlsWorld is what a test controls of TLS.
type tlsWorld struct {
	tls, plainNBD bool  // the policy's answers
	policyErr     error // also the policy's
	refusal       error // of every TLS connection
	busy          bool  // devices always have a request in flight
}

// tlsMachine adds TLS to the fake machine, and is the manager's policy.
type tlsMachine struct {
	*kerneltest.Fake

	mu      sync.Mutex
	world   tlsWorld
	secured map[kernel.SocketID]bool              // has every socket that was dialled
	added   map[kernel.SocketID]kernel.SocketInfo // to the fake's counters
}

const handshakeBytes = 1500

func (m *tlsMachine) set(w tlsWorld) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.world = w
}

func (m *tlsMachine) get() tlsWorld {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.world
}

func (m *tlsMachine) Changed() <-chan struct{} { return nil }
func (m *tlsMachine) PlainNBD() bool           { return m.get().plainNBD }

func (m *tlsMachine) ClientTLS() (*tls.Config, error) {
	if w := m.get(); !w.tls {
		return nil, w.policyErr
	}
	return &tls.Config{}, nil
}

func (m *tlsMachine) Dial(ctx context.Context, t client.Target) (kernel.Socket, client.Export, error) {
	if err := m.get().refusal; err != nil && t.TLS != nil {
		return nil, client.Export{}, err
	}
	s, export, err := m.Fake.Dial(ctx, t)
	if err == nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.secured[s.ID()] = t.TLS != nil
	}
	return s, export, err
}

func (m *tlsMachine) Socket(id kernel.SocketID) (kernel.SocketInfo, error) {
	info, err := m.Fake.Socket(id)
	m.mu.Lock()
	defer m.mu.Unlock()
	info.Taken += handshakeBytes + m.added[id].Taken
	info.Untaken += m.added[id].Untaken
	info.Sent += m.added[id].Sent
	return info, err
}

func (m *tlsMachine) InFlight(index int) int {
	if m.get().busy {
		return 1
	}
	return m.Fake.InFlight(index)
}

func (m *tlsMachine) open(id kernel.SocketID) bool {
	_, err := m.Fake.Socket(id)
	return err == nil
}

// sockets returns the open sockets of one kind.
func (m *tlsMachine) sockets(secured bool) (ids []kernel.SocketID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, kind := range m.secured {
		if kind == secured && m.open(id) {
			ids = append(ids, id)
		}
	}
	return ids
}

func (m *tlsMachine) add(id kernel.SocketID, counters kernel.SocketInfo) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.added[id] = counters
}

// tlsRig is a running manager with one device under load.
type tlsRig struct {
	*rig
	*tlsMachine
	m    *kernel.Manager
	stop func()
	v    *kerneltest.Volume
	l    *load
}

// tlsBubble runs a test of withTLS with both kinds of device.
func tlsBubble(t *testing.T, w tlsWorld, test func(t *testing.T, r *tlsRig)) {
	bothKinds(t, withTLS(w, test))
}

// withTLS attaches the device in the given world. The test must end the load.
func withTLS(w tlsWorld, test func(t *testing.T, r *tlsRig)) func(*testing.T, *rig) {
	return func(t *testing.T, base *rig) {
		r := &tlsRig{rig: base, v: base.volume(), stop: func() {}, tlsMachine: &tlsMachine{
			Fake: base.f, world: w, secured: map[kernel.SocketID]bool{}, added: map[kernel.SocketID]kernel.SocketInfo{},
		}}
		r.restart()
		defer func() { r.stop() }()
		r.l = r.slowLoad(r.attach(r.m, r.v).Index, 70*time.Millisecond)
		test(t, r)
	}
}

func (r *tlsRig) restart(change ...func(*kernel.Config)) {
	r.stop()
	machine := func(c *kernel.Config) { c.Kernel, c.Dialer, c.TLS = r.tlsMachine, r.tlsMachine, r.tlsMachine }
	r.m, r.stop = r.run(slices.Insert(change, 0, machine)...)
}

// settleTime exceeds the time that a manager needs to replace working sockets.
const settleTime = 15 * time.Second

// expect checks the open sockets after settleTime.
func (r *tlsRig) expect(plain, secured int) {
	r.t.Helper()
	time.Sleep(settleTime)
	if p, s := len(r.sockets(false)), len(r.sockets(true)); p != plain || s != secured {
		r.t.Errorf("%d plain and %d TLS sockets are open, want %d and %d", p, s, plain, secured)
	}
}

// expectOpen checks one socket after a delay.
func (r *tlsRig) expectOpen(id kernel.SocketID, delay time.Duration, want bool) {
	r.t.Helper()
	time.Sleep(delay)
	if got := r.open(id); got != want {
		r.t.Errorf("after %v the socket is open: %v, want %v", delay, got, want)
	}
}

func (r *tlsRig) expectWaiting(cause string) {
	r.t.Helper()
	r.expect(0, 0)
	if h := health(r.m, r.v); !strings.HasPrefix(h, "waiting") || !strings.Contains(h, cause) {
		r.t.Errorf("the device is %q, want it waiting because of %q", h, cause)
	}
}
