package core

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// handled is a core whose calls are answered at once, unless they are held.
type handled struct {
	t          *testing.T
	c          *Core
	now        time.Duration
	version    block.Version
	hold       func(Action) bool
	held       []Action
	down       map[byte]bool
	replace    func() (ExtentGroup, error)
	place      []block.DiskID
	ops        []*Op
	done       []*block.Request
	log        []string
	remote     byte
	hungUp     bool
	askedGroup block.GroupIndex
	sparse     []block.GroupIndex // they have one region with data, and the others are full
}

// stub stands for a replica. The core only asks where it is.
type stub struct {
	replicaio.Replica
	remote bool
}

func (s stub) Remote() bool { return s.remote }

func id(b byte) block.UUID { return block.UUID{0: b, 15: b} }

func numbered(b byte) block.DiskID { return block.DiskID{UUID: id(b)} }

var present = block.Incarnation{Boot: id(0xb0), Process: id(0xc0), Instance: id(0xd0)}

func byHand(t *testing.T, move Move, groups []ExtentGroup, replicas ...byte) *handled {
	g := block.Geometry{ExtentSize: block.MinExtentSize}
	mp := Map{Generation: 2, Node: "n1", ExtentGroups: groups, Move: move, Volume: VolumeInfo{
		ID: block.VolumeID{UUID: id(9)}, Name: "v", Size: 4 * g.GroupSize(), WantedSize: 4 * g.GroupSize(), WaitWhenFull: true, BlockSize: 4096, Replicas: 3, Version: 1, CacheEpoch: 1,
	}, Attachments: []Attachment{{ID: block.AttachmentID{UUID: id(5)}}}}
	for _, b := range replicas {
		mp.Replicas = append(mp.Replicas, ReplicaRecord{Disk: numbered(b), In: true, Incarnation: present, Admitted: 1})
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

func (m *handled) err(rep *Replica) error {
	if m.down[rep.Disk.UUID[0]] {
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
	case SealReplica:
		m.say("seal %d: %v", a.Replica.Disk.UUID[0], m.err(a.Replica))
		c.Sealed(a.Replica, stub{remote: a.Replica.Disk.UUID[0] == m.remote}, block.Sealed{Incarnation: present, Generation: a.Seal.Generation}, m.err(a.Replica))
	case AskLease:
		c.LeaseGranted(a.Replica, m.err(a.Replica))
	case SyncReplica:
		c.Synced(a.Replica, m.err(a.Replica))
	case AllocateGroups:
		m.say("birth %d", a.Replica.Disk.UUID[0])
		c.Allocated(a.Replica, m.err(a.Replica))
	case GrowReplica:
		c.Grown(a.Replica, m.err(a.Replica))
	case ClearDirtyBits:
		c.Cleared(a.Replica, m.err(a.Replica))
	case ArriveGroups:
		m.say("arrive %d", a.Replica.Disk.UUID[0])
		c.Arrived(a.Replica, m.err(a.Replica))
	case SettleGroups:
		m.say("settle %d here %v gone %v: %v", a.Replica.Disk.UUID[0], a.Here, a.Gone, m.err(a.Replica))
		c.Settled(a, m.err(a.Replica))
	case HangUp:
		m.hungUp = true
	case MoveOver:
		m.say("over")
	case ReadDirtyBits:
		c.DirtyBitsRead(a, nil, nil, nil)
	case RepairRange:
		if err := m.err(a.From); err != nil {
			c.RangeRepaired(a, 0, a.From, err)
		} else if err := m.err(a.To); err != nil {
			c.RangeRepaired(a, 0, a.To, err)
		} else {
			c.RangeRepaired(a, 0, nil, nil)
		}
	case Check:
		var r CheckResult
		for _, rep := range slices.Concat(a.Sources, a.Targets) {
			if err := m.err(rep); err != nil {
				r.Err, r.Of = err, rep
			}
		}
		c.Checked(a, r)
	case Survey:
		for _, rep := range a.Of {
			c.Surveyed(a, rep, m.data(block.GroupIndex(a.Offset>>c.groups.shift)))
		}
	case AskTurn:
		c.TurnCame(a, false)
	case StoreLayout:
		c.LayoutStored(a, m.err(a.Replica))
	case StoreStamp:
		c.StampStored(a, m.err(a.Replica))
	case ReportStamps:
		c.StampsReported(a, nil)
	case Place:
		var groups []ExtentGroup
		for _, r := range a.ExtentGroups {
			groups = append(groups, ExtentGroup{r, m.place})
		}
		c.Placed(groups, nil)
	case Replace:
		m.askedGroup = a.ExtentGroup
		c.Replaced(m.replace())
	case Send:
		m.say("%T", a.Command)
		m.version++
		c.Proposed(m.version, nil)
	}
}

func (m *handled) data(group block.GroupIndex) Regions {
	if slices.Contains(m.sparse, group) {
		return Regions{1}
	}
	return allData()
}

func allData() (all Regions) {
	for n := range all {
		all[n] = ^uint64(0)
	}
	return all
}

// moveOf is the order to move extent groups from one disk to another.
func moveOf(from, to byte, groups ...block.GroupIndex) Move {
	return Move{From: numbered(from), To: numbered(to), ExtentGroups: groups}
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

// The target disk's link breaks while MoveExtentGroup is pending. A write sent to that disk completes after
// the command's outcome is known.
func TestMoveLosesTheNewDisk(t *testing.T) {
	m := byHand(t, moveOf(3, 4, 0), []ExtentGroup{{0, []block.DiskID{numbered(3)}}, {1, []block.DiskID{numbered(4)}}}, 3, 4)
	m.replace = func() (ExtentGroup, error) { return ExtentGroup{0, []block.DiskID{numbered(4)}}, nil }
	m.hold = func(a Action) bool {
		s, ok := a.(Send)
		_, migration := s.Command.(MoveExtentGroup)
		return ok && migration
	}
	m.pump()
	cn := m.open()
	m.tick(20)
	if len(m.held) != 1 {
		t.Fatal("no MoveExtentGroup", m.log)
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
		if op.IOs[i].Replica.Disk == numbered(4) {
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
func TestMoveAndAllocationShareADiskThatFails(t *testing.T) {
	m := byHand(t, moveOf(3, 4, 0), []ExtentGroup{{0, []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3)
	m.replace = func() (ExtentGroup, error) {
		return ExtentGroup{0, []block.DiskID{numbered(1), numbered(2), numbered(4)}}, nil
	}
	m.place = []block.DiskID{numbered(1), numbered(4), numbered(5)}
	m.hold = func(a Action) bool {
		_, repair := a.(Check)
		s, seal := a.(SealReplica)
		return repair || seal && s.Replica.Disk == numbered(5)
	}
	m.pump()
	cn := m.open()
	m.tick(20)
	host := m.c.replicaOn(numbered(4))
	if host.guest == nil || host.guest.state != replicaResyncing {
		t.Fatal("no guest", m.log)
	}
	r := m.write(cn, m.c.geometry.GroupSize())
	m.down[4] = true
	m.c.LinkLost(host.guest, block.ErrUnavailable) // as the driver's tick does for each replica
	m.replace = func() (ExtentGroup, error) { return ExtentGroup{}, block.ErrNoSpace }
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
	m := byHand(t, moveOf(3, 4, 0), []ExtentGroup{{0, []block.DiskID{numbered(1), numbered(2), numbered(3)}}, {1, []block.DiskID{numbered(1), numbered(2), numbered(4)}}}, 1, 2, 3, 4)
	m.remote = 4
	m.replace = func() (ExtentGroup, error) {
		return ExtentGroup{0, []block.DiskID{numbered(1), numbered(2), numbered(4)}}, nil
	}
	m.hold = func(a Action) bool {
		e, repair := a.(Check)
		s, settle := a.(SettleGroups)
		return repair && e.Targets[0].host != nil && e.Offset > 0 || settle && s.Replica.Disk == numbered(4)
	}
	m.pump()
	cn := m.open()
	m.tick(20)
	m.ops = nil
	m.write(cn, m.c.geometry.GroupSize()-4096)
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
	m := byHand(t, moveOf(3, 4, 0), []ExtentGroup{{0, []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3)
	m.replace = func() (ExtentGroup, error) {
		return ExtentGroup{0, []block.DiskID{numbered(1), numbered(2), numbered(4)}}, nil
	}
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
	m := byHand(t, moveOf(3, 2, 0, 1, 2), []ExtentGroup{{0, disks}, {1, disks}, {2, disks}}, 1, 2, 3, 4)
	m.replace = func() (ExtentGroup, error) {
		if m.askedGroup == 0 {
			return ExtentGroup{}, block.ErrNoSpace
		}
		return ExtentGroup{m.askedGroup, []block.DiskID{numbered(1), numbered(4), numbered(2)}}, nil
	}
	m.pump()
	m.open()
	m.tick(3000)
	if n := m.c.replicaOn(numbered(3)).groups; n != 1 {
		t.Errorf("ten minutes later %d runs are on the disk that leaves, and two of them could be elsewhere", n)
	}
}
