package sim

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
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
					if b.failing = nil; o.chance(15) {
						b.failing = block.Range{Offset: o.hot[0], Length: blockSize}.Set()
					}
				})
			}
			o.after(end-o.now, func() { b.down, b.failing, b.window = false, nil, 4 })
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

func TestFailingObjectsDelayOnlyTheirOwnRequests(t *testing.T) {
	s, b, d := restoring(t, setup{})
	b.failing, b.window = block.RangeSet{0, 12 * geometry.ExtentSize}, 1
	var stuck []*call
	for i := range int64(9) { // three times the window
		stuck = append(stuck, read(i*geometry.ExtentSize, blockSize))
		d.submit(stuck[i])
	}
	s.waits(time.Minute, stuck...)
	healthy := read(s.size-blockSize, blockSize)
	d.submit(healthy)
	if s.run(time.Second); !healthy.done {
		s.failf("%s waits behind other objects", healthy)
	}
	for range 300 {
		if s.run(time.Second); s.volume().Load.Failure == "" {
			s.failf("the load has no failure, although requests wait")
		}
	}
	if missing := s.volume().Missing(); !slices.Equal(missing, b.failing) {
		s.failf("%v is missing", missing)
	}
	b.failing, b.window = block.RangeSet{0, 8 * geometry.ExtentSize}, 0
	s.done(stuck[8])
	b.failing = nil
	s.done(stuck...)
	s.until("the failure has ended", func() bool { return s.volume().Load.Failure == "" })
	s.fills()
}

func TestStatusNamesDamageThatRemains(t *testing.T) {
	for repaired := range int64(2) {
		s, b, _ := restoring(t, setup{})
		b.damaged, b.window = block.RangeSet{0, blockSize, geometry.ExtentSize, geometry.ExtentSize + blockSize}, 4
		s.until("only the damage is missing", func() bool { return slices.Equal(s.volume().Missing(), b.damaged) })
		b.damaged = slices.Delete(b.damaged, 2*int(repaired), 2*int(repaired)+2)
		s.until("the status names the other piece", func() bool {
			l := s.volume().Load
			return slices.Equal(l.Missing, b.damaged) && l.Permanent && strings.Contains(l.Failure, fmt.Sprint("piece ", 1-repaired))
		})
		events, _ := s.view().Events(0)
		if events = slices.DeleteFunc(slices.Clone(events), func(e *metapb.Event) bool { return e.Type != metadata.LoadFailed }); len(events) != 1 {
			s.failf("the events of one lasting failure are %v", events)
		}
	}
}

func TestBackgroundPausesAfterDamage(t *testing.T) {
	s, b, _ := restoring(t, setup{})
	b.damaged, b.window = block.RangeSet{0, s.size}, 1
	if s.run(3 * time.Second); b.fetches == 0 || b.fetches > 10 {
		s.failf("%d fetches", b.fetches)
	}
}

func TestBackgroundPassesDamageThatAClientRereads(t *testing.T) {
	s, b, d := restoring(t, setup{size: 8 * groupSize})
	b.damaged, b.window = block.RangeSet{0, 6 * groupSize}, 1 // takes longer to cross than damage is remembered
	for range 18 {
		s.fails(d, read(0, blockSize))
		s.run(10 * time.Second)
	}
	if missing := s.volume().Missing(); !slices.Equal(missing, b.damaged) {
		s.failf("%v is missing", missing)
	}
}

func TestRepairIsNoticedDuringALongFill(t *testing.T) {
	s, b, _ := restoring(t, setup{size: 16 * groupSize})
	b.damaged, b.window, b.slowest = block.RangeSet{0, 3 * geometry.ExtentSize}, 1, 2*time.Second
	s.until("the fill has passed the damage", func() bool { return len(s.volume().Missing()) > 2 })
	b.damaged = nil
	if s.run(40 * time.Second); s.volume().Load.Failure != "" || !s.volume().Filling() {
		s.failf("the load is %v", s.volume().Load)
	}
}

// splitMissing adds edges to the missing ranges, beyond the first extent group.
func (s *sim) splitMissing(edges int64) {
	report := &metapb.ReportRestoreRequest{VolumeId: s.id.String(), Generation: uint64(s.status().Generation)}
	for edge := range edges {
		report.Filled = append(report.Filled, groupSize+edge)
	}
	s.must("report-restore", &metapb.Command{Kind: &metapb.Command_ReportRestore{ReportRestore: report}})
	s.killed()
}

func TestRequestDoesNotWaitForFailingPiecesOfItsUnit(t *testing.T) {
	s, b, d := restoring(t, setup{})
	b.failing = block.RangeSet{0, 3 * geometry.ExtentSize}
	s.splitMissing(1 << 14) // a unit has four pieces
	s.do(d, read(3*geometry.ExtentSize, blockSize))
}

func TestDamageSplitsOnlySoManyRanges(t *testing.T) {
	s, b, d := restoring(t, setup{})
	b.damaged = block.RangeSet{0, s.size}
	s.splitMissing(1 << 16)
	s.fails(d, write(2*blockSize, blockSize))
	s.do(d, write(0, blockSize))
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
		if s.fails(d, k); !errors.Is(k.err, block.ErrIO) {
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
