package core

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/member"
)

// handled is a core whose calls are answered at once, unless they are held.
type handled struct {
	t        *testing.T
	c        *Core
	now      time.Duration
	version  block.Version
	hold     func(Action) bool
	held     []Action
	down     map[byte]bool
	replace  func() (Run, error)
	place    []block.DiskID
	ops      []*Op
	done     []*block.Request
	log      []string
	remote   byte
	hungUp   bool
	askedRun block.RunIndex
}

// stub stands for a replica. The core only asks where it is.
type stub struct {
	member.Replica
	remote bool
}

func (s stub) Remote() bool { return s.remote }

func id(b byte) block.UUID { return block.UUID{0: b, 15: b} }

func numbered(b byte) block.DiskID { return block.DiskID{UUID: id(b)} }

var present = block.Incarnation{Boot: id(0xb0), Process: id(0xc0), Instance: id(0xd0)}

func byHand(t *testing.T, move Move, runs []Run, members ...byte) *handled {
	g := block.Geometry{ExtentSize: block.MinExtentSize}
	mp := Map{Generation: 2, Node: "n1", Runs: runs, Move: move, Volume: VolumeInfo{
		ID: block.VolumeID{UUID: id(9)}, Name: "v", Size: 4 * g.RunSize(), WantedSize: 4 * g.RunSize(), WaitWhenFull: true, BlockSize: 4096, Replicas: 3, Version: 1, CacheEpoch: 1,
	}, Attachments: []Attachment{{ID: block.AttachmentID{UUID: id(5)}}}}
	for _, b := range members {
		mp.Members = append(mp.Members, Membership{Disk: numbered(b), In: true, Incarnation: present, Admitted: 1})
	}
	m := &handled{t: t, c: New(g, mp, 0, Map{}), version: 1, down: map[byte]bool{}}
	m.c.CheckInvariants(func(err error) { t.Fatal(err) })
	return m
}

func (m *handled) pump() {
	for {
		var o Output
		m.c.Now(m.now)
		m.c.Take(&o)
		m.ops = append(m.ops, o.Start...)
		m.done = append(m.done, o.Done...)
		if len(o.Actions) == 0 {
			return
		}
		for _, a := range o.Actions {
			if m.hold != nil && m.hold(a) {
				m.held = append(m.held, a)
			} else {
				m.answer(a)
			}
		}
	}
}

func (m *handled) err(cp *Copy) error {
	if m.down[cp.Disk.UUID[0]] {
		return block.ErrUnavailable
	}
	return nil
}

func (m *handled) say(format string, args ...any) {
	m.log = append(m.log, fmt.Sprintf(format, args...))
}

func (m *handled) answer(a Action) {
	c := m.c
	switch a := a.(type) {
	case SealCopy:
		m.say("seal %d: %v", a.Copy.Disk.UUID[0], m.err(a.Copy))
		c.Sealed(a.Copy, stub{remote: a.Copy.Disk.UUID[0] == m.remote}, block.Sealed{Incarnation: present, Generation: a.Seal.Generation}, m.err(a.Copy))
	case AskPromise:
		c.Promised(a.Copy, m.err(a.Copy))
	case SyncCopy:
		c.Synced(a.Copy, m.err(a.Copy))
	case BirthRuns:
		m.say("birth %d", a.Copy.Disk.UUID[0])
		c.Born(a.Copy, m.err(a.Copy))
	case GrowCopy:
		c.Grown(a.Copy, m.err(a.Copy))
	case ClearMarks:
		c.Cleared(a.Copy, m.err(a.Copy))
	case ArriveRun:
		m.say("arrive %d", a.Copy.Disk.UUID[0])
		c.Arrived(a.Copy, m.err(a.Copy))
	case SettleRuns:
		m.say("settle %d here %v gone %v: %v", a.Copy.Disk.UUID[0], a.Here, a.Gone, m.err(a.Copy))
		c.Settled(a, m.err(a.Copy))
	case HangUp:
		m.hungUp = true
	case MoveOver:
		m.say("over")
	case ReadMarks:
		c.Marked(a, nil, nil, nil)
	case Equalise:
		if err := m.err(a.From); err != nil {
			c.Equalised(a, 0, a.From, err)
		} else if err := m.err(a.To); err != nil {
			c.Equalised(a, 0, a.To, err)
		} else {
			c.Equalised(a, 0, nil, nil)
		}
	case Check:
		var r CheckResult
		for _, cp := range slices.Concat(a.Sources, a.Targets) {
			if err := m.err(cp); err != nil {
				r.Err, r.Of = err, cp
			}
		}
		c.Checked(a, r)
	case Survey:
		for _, cp := range a.Of {
			c.Surveyed(a, cp, allData())
		}
	case AskTurn:
		c.TurnCame(a, false)
	case StoreLayout:
		c.LayoutStored(a, m.err(a.Copy))
	case StoreStamp:
		c.StampStored(a, m.err(a.Copy))
	case ReportStamps:
		c.StampsReported(a, nil)
	case Place:
		var runs []Run
		for _, r := range a.Runs {
			runs = append(runs, Run{r, m.place})
		}
		c.Placed(runs, nil)
	case Replace:
		m.askedRun = a.Run
		c.Replaced(m.replace())
	case Send:
		m.say("%T", a.Command)
		m.version++
		c.Proposed(m.version, nil)
	}
}

func allData() (all Regions) {
	for n := range all {
		all[n] = ^uint64(0)
	}
	return all
}

// moveOf is the order to move extent groups from one disk to another.
func moveOf(from, to byte, runs ...block.RunIndex) Move {
	return Move{From: numbered(from), To: numbered(to), Runs: runs}
}

func (m *handled) tick(n int) {
	for range n {
		m.now += 200 * time.Millisecond
		m.c.Tick(m.now)
		m.pump()
	}
}

func (m *handled) write(cn *Conn, off int64) *block.Request {
	r := &block.Request{Op: block.OpWrite, Offset: off, Length: 4096, Data: make([]byte, 4096)}
	m.c.Submit(cn, r)
	m.pump()
	return r
}

func (m *handled) release() {
	list := m.held
	m.held, m.hold = nil, nil
	for _, a := range list {
		m.answer(a)
	}
	m.pump()
}

func (m *handled) open() *Conn {
	cn := &Conn{Attachment: block.AttachmentID{UUID: id(5)}, Epoch: 1}
	m.c.Connect(cn)
	m.pump()
	return cn
}

// The target disk's link breaks while MoveRun is pending. A write sent to that disk completes after
// the command's outcome is known.
func TestMoveLosesTheNewDisk(t *testing.T) {
	m := byHand(t, moveOf(3, 4, 0), []Run{{0, []block.DiskID{numbered(3)}}, {1, []block.DiskID{numbered(4)}}}, 3, 4)
	m.replace = func() (Run, error) { return Run{0, []block.DiskID{numbered(4)}}, nil }
	m.hold = func(a Action) bool { s, ok := a.(Send); _, migration := s.Command.(MoveRun); return ok && migration }
	m.pump()
	cn := m.open()
	m.tick(20)
	if len(m.held) != 1 {
		t.Fatal("no MoveRun", m.log)
	}
	m.ops = nil
	r := m.write(cn, 0)
	if len(m.ops) != 1 || len(m.ops[0].IOs) != 2 {
		t.Fatal("the write does not go to both copies")
	}
	op, host := m.ops[0], m.c.replicaOn(numbered(4))
	m.c.LinkLost(host, block.ErrUnavailable)
	m.pump()
	m.log = nil
	m.release() // the move is committed
	m.ops = nil
	for i := range op.IOs {
		if op.IOs[i].Copy.Disk == numbered(4) {
			op.IOs[i].Err = block.ErrUnavailable
		}
		m.c.Finished(&op.IOs[i])
	}
	m.pump()
	again := len(m.ops)
	m.tick(20)
	if slices.Contains(m.done, r) && r.Err == nil && again == 0 {
		t.Error("acknowledged, and disk 4, which the run is on now, serves without it")
	}
}

// An extent group is allocated on a migration's target disk, which fails while another disk is
// being sealed.
func TestMoveAndBirthShareADiskThatFails(t *testing.T) {
	m := byHand(t, moveOf(3, 4, 0), []Run{{0, []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3)
	m.replace = func() (Run, error) { return Run{0, []block.DiskID{numbered(1), numbered(2), numbered(4)}}, nil }
	m.place = []block.DiskID{numbered(1), numbered(4), numbered(5)}
	m.hold = func(a Action) bool {
		_, repair := a.(Check)
		s, seal := a.(SealCopy)
		return repair || seal && s.Copy.Disk == numbered(5)
	}
	m.pump()
	cn := m.open()
	m.tick(20)
	host := m.c.replicaOn(numbered(4))
	if host.guest == nil || host.guest.state != replicaResyncing {
		t.Fatal("no guest", m.log)
	}
	r := m.write(cn, m.c.geometry.RunSize())
	m.down[4] = true
	m.c.LinkLost(host.guest, block.ErrUnavailable) // as the driver's tick does for each replica
	m.replace = func() (Run, error) { return Run{}, block.ErrNoSpace }
	m.pump()
	m.release()
	m.down[4] = false
	m.tick(3000)
	if len(m.ops) == 0 && !slices.Contains(m.done, r) {
		t.Error("ten minutes later the write still waits for its birth")
	}
}

// The target disk hangs while its link stays up. It times out like any other replica.
func TestMoveToADiskThatHangs(t *testing.T) {
	m := byHand(t, moveOf(3, 4, 0), []Run{{0, []block.DiskID{numbered(1), numbered(2), numbered(3)}}, {1, []block.DiskID{numbered(1), numbered(2), numbered(4)}}}, 1, 2, 3, 4)
	m.remote = 4
	m.replace = func() (Run, error) { return Run{0, []block.DiskID{numbered(1), numbered(2), numbered(4)}}, nil }
	m.hold = func(a Action) bool {
		e, repair := a.(Check)
		s, settle := a.(SettleRuns)
		return repair && e.Targets[0].host != nil && e.Offset > 0 || settle && s.Copy.Disk == numbered(4)
	}
	m.pump()
	cn := m.open()
	m.tick(20)
	m.ops = nil
	m.write(cn, m.c.geometry.RunSize()-4096)
	if len(m.ops) != 1 || len(m.ops[0].IOs) != 3 {
		t.Fatal("the target gets a write to a region that it has yet to copy", m.log)
	}
	for i := range 3 {
		m.c.Finished(&m.ops[0].IOs[i])
	}
	m.ops = nil
	m.write(cn, 0) // already copied
	if len(m.ops) != 1 || len(m.ops[0].IOs) != 4 {
		t.Fatal("the write does not go to four copies", m.log)
	}
	for i := range m.ops[0].IOs[:3] {
		m.c.Finished(&m.ops[0].IOs[i])
	}
	m.pump()
	began := m.now
	for !m.hungUp && m.now < began+10*time.Minute {
		m.tick(1)
	}
	if m.now-began > 3*time.Second {
		t.Error("the write waits for the new disk")
	}
}

// All replicas of an extent group fail during its migration, which must then free its slot.
func TestMoveWithoutSources(t *testing.T) {
	m := byHand(t, moveOf(3, 4, 0), []Run{{0, []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3)
	m.replace = func() (Run, error) { return Run{0, []block.DiskID{numbered(1), numbered(2), numbered(4)}}, nil }
	m.hold = func(a Action) bool { _, repair := a.(Check); return repair }
	m.pump()
	m.open()
	m.tick(20)
	for b := byte(1); b <= 3; b++ {
		m.down[b] = true
		m.c.LinkLost(m.c.replicaOn(numbered(b)), block.ErrUnavailable)
	}
	m.pump()
	m.release()
	m.tick(3000)
	if !slices.Contains(m.log, "over") {
		t.Error("ten minutes later the move still has one of the two places of its server")
	}
}

// One extent group has no migration target. The others still migrate.
func TestMoveGoesOnWithOtherRuns(t *testing.T) {
	disks := []block.DiskID{numbered(1), numbered(4), numbered(3)}
	m := byHand(t, moveOf(3, 2, 0, 1, 2), []Run{{0, disks}, {1, disks}, {2, disks}}, 1, 2, 3, 4)
	m.replace = func() (Run, error) {
		if m.askedRun == 0 {
			return Run{}, block.ErrNoSpace
		}
		return Run{m.askedRun, []block.DiskID{numbered(1), numbered(4), numbered(2)}}, nil
	}
	m.pump()
	m.open()
	m.tick(3000)
	if n := m.c.replicaOn(numbered(3)).runs; n != 1 {
		t.Errorf("ten minutes later %d runs are on the disk that leaves, and two of them could be elsewhere", n)
	}
}
