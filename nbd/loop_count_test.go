package nbd_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const manyCores, manyLoops = 64, 16

// manyVolumes is a crowded server with manyCores, on which every name opens the same Memory.
type manyVolumes struct {
	*crowd
	cost   atomic.Int64 // by which each batch in a loop advances the clock
	loopOf sync.Map     // by volume: the number of the loop that submitted its latest batch
}

type anyName struct {
	nbd.Exports
	m *manyVolumes
}

func (e anyName) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	d, err := e.Exports.Open(ctx, "v", s)
	if err != nil {
		return nil, err
	}
	return &namedDevice{d.(*crowdDevice), name, e.m}, nil
}

type namedDevice struct {
	*crowdDevice
	name string
	m    *manyVolumes
}

func (d *namedDevice) ForLoops() block.LoopDevice { return d }

func (d *namedDevice) SubmitIn(in *round.Round, batch []*block.Request) {
	d.m.loopOf.Store(d.name, in.Loop)
	d.m.now.Add(d.m.cost.Load())
	d.crowdDevice.SubmitIn(in, batch)
}

// serveMany starts a server whose crowd is the smallest possible. With manyLoops, no two of its
// connections would share a loop.
func serveMany(t *testing.T, resends bool) *manyVolumes {
	m := new(manyVolumes)
	m.crowd = serveForCrowd(t, func(cfg *nbd.Config, s *served) {
		cfg.Exports, s.volume.Resends = anyName{cfg.Exports, m}, resends
	})
	m.SetCores(manyCores)
	for i := range nbd.CrowdSize {
		m.park(m.open(t, m.volumeOn(i, manyLoops)))
	}
	m.awaitCrowd(t)
	return m
}

func volumeID(i int) string { return fmt.Sprintf("00000000-0000-4000-8000-%012d", i) }

// volumeOn returns a volume that belongs to the given loop if n are in use.
func (m *manyVolumes) volumeOn(loop, n int) string {
	for i := 0; ; i++ {
		if name := volumeID(i); m.LoopOf(name, n) == loop {
			return name
		}
	}
}

func (m *manyVolumes) open(t *testing.T, volume string) *peer {
	return enter(t, "unix", m.unix, volume, false)
}

// reach sends requests until the given loop submits one.
func (m *manyVolumes) reach(p *peer, volume string, loop int) {
	p.t.Helper()
	m.loopOf.Delete(volume)
	for range 10000 {
		p.flush()
		if got, ok := m.loopOf.Load(volume); ok {
			if got != loop {
				p.t.Fatalf("loop %d submits for %s, want loop %d", got, volume, loop)
			}
			return
		}
	}
	p.t.Fatalf("%s does not join a loop", volume)
}

func TestCrowdIsJudgedForTheWholeServer(t *testing.T) {
	m := serveMany(t, false)
	m.UseLoops(manyLoops)
	for loop := range manyLoops {
		volume := m.volumeOn(loop, manyLoops)
		for range 2 { // the connections of a volume share its loop
			p := m.open(t, volume)
			t.Cleanup(p.close)
			m.reach(p, volume, loop)
		}
	}
}

func TestManyCoresShareARound(t *testing.T) {
	m := serveMany(t, false)
	peers := make([]*peer, 64)
	for i := range peers {
		peers[i] = m.join(m.open(t, volumeID(i)))
	}
	var rounds, requests int64
	m.betweenRounds(m.member(t), func() {
		rounds, requests = m.rounds.Load(), m.requests.Load()
		for i, p := range peers {
			p.write(1, uint64(i)*4096, block4k(2))
		}
	})
	for _, p := range peers {
		p.expectErrnos(1, 0)
	}
	// The pause may precede the request that betweenRounds sends, which then needs a second round.
	if rounds, requests = m.rounds.Load()-rounds, m.requests.Load()-requests; rounds > 2 || requests < 64 || m.Loops() != 1 {
		t.Errorf("%d requests took %d rounds of %d loops", requests, rounds, m.Loops())
	}
}

func TestLoopsGrowUnderLoadAndShrinkAfterwards(t *testing.T) {
	m := serveMany(t, false)
	volume := m.volumeOn(1, 2)
	p := m.join(m.open(t, volume))
	m.cost.Store(int64(10 * time.Millisecond)) // time passes only in rounds
	testkit.Eventually(t, 20*time.Second, "a second loop", func() bool { p.flush(); return m.Loops() == 2 })
	m.cost.Store(0)
	m.reach(p, volume, 1)

	p.close() // the last member waits for its loop, so the next minute passes outside of a round
	testkit.Eventually(t, 20*time.Second, "no member", func() bool { return m.Stats().Connections == nbd.CrowdSize })
	m.now.Add(int64(time.Minute))
	p = m.join(m.open(t, volume))
	testkit.Eventually(t, 20*time.Second, "one loop", func() bool { return m.Loops() == 1 })
	m.reach(p, volume, 0)
}

func TestOnlyMembersOfAMovedVolumeLeave(t *testing.T) {
	m := serveMany(t, false)
	stays, moves := m.join(m.open(t, m.volumeOn(0, 2))), m.join(m.open(t, m.volumeOn(1, 2)))
	m.UseLoops(2)
	stays.flush()
	if moves.flush(); m.Members() != 1 {
		t.Errorf("%d members, want 1", m.Members())
	}
}

// Each connection moves in the middle of its input: after two writes, and within a third.
func TestMovingMembersLoseNoRequest(t *testing.T) {
	m := serveMany(t, false)
	volumes, peers := make([]string, 16), make([]*peer, 16)
	for i := range peers {
		volumes[i] = volumeID(i)
		peers[i] = m.join(m.open(t, volumes[i]))
	}
	for turn, n := range []int{2, 3, manyLoops, 5, 1} {
		m.UseLoops(n)
		value := byte(2 + 3*turn)
		for i, p := range peers {
			at := uint64(i) * 3 * 4096
			last := writeBytes(at+2*4096, block4k(value+2))
			p.sendBytes(slices.Concat(writeBytes(at, bytes.Repeat(block4k(value), 3)),
				writeBytes(at+4096, bytes.Repeat(block4k(value+1), 2)), last[:100]))
			p.expectErrnos(2, 0)
			p.sendBytes(last[100:])
			p.expectErrnos(1, 0)
			p.send(wire.Request{Offset: at, Length: 3 * 4096}, nil)
			if !bytes.Equal(p.replyTo(3*4096).data, slices.Concat(block4k(value), block4k(value+1), block4k(value+2))) {
				t.Fatalf("with %d loops, a read of %s differs from the writes", n, volumes[i])
			}
			m.reach(p, volumes[i], m.LoopOf(volumes[i], n))
		}
	}
}

func TestMovingMemberKeepsTheHoldUpRule(t *testing.T) {
	m := serveMany(t, true)
	p := m.join(m.open(t, m.volumeOn(1, 2)))
	m.betweenRounds(m.member(t), func() {
		p.write(1, 0, block4k(5))
		m.UseLoops(2)
		m.now.Add(int64(1100 * time.Millisecond))
	})
	if p.closed(); content(m.volume, 0) != 0 {
		t.Error("the write was executed")
	}
}
