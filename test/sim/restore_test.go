package sim

import (
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestRandomLiveRestore is a random run on a volume that is being filled from a target with outages.
func TestRandomLiveRestore(t *testing.T) {
	eachSeed(t, 8, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, *replicasFlag)
		c.restores = true
		randomRunOn(t, seed, c, func(o *owner, end time.Duration) {
			b := o.switches.backup
			for at := time.Duration(0); o.now+at < end; at += o.between(0, time.Second) {
				o.after(at, func() {
					b.down, b.window = o.chance(15), o.rand.IntN(3)
					o.hot[o.rand.IntN(len(o.hot))] = o.rand.Int64N(o.size/geometry.ExtentSize) * geometry.ExtentSize
				})
			}
			o.after(end-o.now, func() { b.down, b.window = false, 4 })
		})
	})
}

// restoring starts a live restore whose background does nothing. The first block has data.
func restoring(t *testing.T, c setup) (*sim, *target, *device) {
	c.restores, c.patient = true, true
	s := start(t, 1, c)
	b := s.switches.backup
	b.window, b.slowest = 0, 10*time.Millisecond
	return s, b, s.device("n1")
}

func (s *sim) fills() {
	s.switches.backup.window = 4
	s.until("the volume is filled", func() bool { return !s.volume().Filling() })
	s.same()
}

func TestRequestsWaitForTheTarget(t *testing.T) {
	s, b, d := restoring(t, setup{replicas: 3})
	s.do(d, write(groupSize, blockSize))
	b.down = true
	first := read(0, blockSize)
	d.submit(first)
	s.do(d, write(groupSize, blockSize), flush())
	if s.waits(time.Minute, first); s.volume().Load.Failure != errTargetDown.Error() || !s.status().Wait.Stuck {
		t.Errorf("the load is %v, and the wait %+v", s.volume().Load, s.status().Wait)
	}
	b.down = false
	s.done(first)
	s.fills()
}

// A client may repeat a part of a write that it has given up, and then overwrite that part.
func TestWaitingWriteStaysAheadOfLaterOnes(t *testing.T) {
	s, b, d := restoring(t, setup{})
	s.do(d, read(0, blockSize))
	b.down = true
	first, second := write(geometry.ExtentSize-blockSize, 2*blockSize), write(geometry.ExtentSize-blockSize, blockSize)
	d.submit(first)
	s.run(time.Second)
	d.submit(second)
	s.waits(time.Second, first, second)
	b.down = false
	s.done(first, second)
	s.shows(d, second)
}

// The old primary still has its replicas, and could acknowledge a write that its successor would overwrite.
func TestReplacedPrimaryRecordsNoPiece(t *testing.T) {
	s, _, d := restoring(t, setup{replicas: 3})
	s.control.proposed = func(kind string) {
		if p := s.primary(); kind == "report-restore" {
			s.control.proposed = nil
			s.must("grant", &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{
				VolumeId: s.id.String(), Node: p.node, Process: p.process.String(),
			}}})
			s.after(7*time.Millisecond, func() {
				if missing := s.volume().Missing().Bytes(); missing != s.size {
					s.failf("the report of a replaced primary has left %d bytes", missing)
				}
			})
		}
	}
	s.do(d, write(0, blockSize))
	s.fills()
}

func TestPiecesSurviveAPowerCut(t *testing.T) {
	s, _, d := restoring(t, setup{})
	s.do(d, read(0, blockSize))
	s.powerCut()
	d.connect()
	if s.back(d); d.broken != nil {
		d = s.afresh(d)
	}
	s.verify(d)
}

func TestDamageFailsOnlyItsOwnBlocks(t *testing.T) {
	s, b, d := restoring(t, setup{replicas: 3})
	b.damaged, b.window = block.RangeSet{0, 3 * blockSize}, 4
	fails := func(k *call) {
		t.Helper()
		d.submit(k)
		if s.until("an answer", func() bool { return k.done }); !errors.Is(k.err, block.ErrIO) {
			s.failf("%s: %v", k, k.err)
		}
	}
	fails(read(0, blockSize))
	fails(write(grain, grain))
	s.do(d, read(3*blockSize, blockSize), write(4*blockSize, blockSize))
	s.until("only the damage is missing", func() bool { return s.volume().Missing().Bytes() == 3*blockSize && s.volume().Load.Permanent })
	if s.clone("early", true) != nil {
		t.Error("a snapshot was accepted")
	}

	s.do(d, write(0, blockSize), trim(blockSize, blockSize))
	s.killed()
	s.do(d, read(0, 2*blockSize))
	fails(read(2*blockSize, blockSize))
	b.damaged = nil
	s.fills()
}
