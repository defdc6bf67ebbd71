package sim

import (
	"bytes"
	"context"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/storagenode/copyorder"
)

// The change records stand in for the snapshots of earlier backups; see server/replica/CHANGES.md.

// backups takes the snapshots of a volume's backups, and checks their records against the content.
type backups struct {
	*sim
	stored map[string][]byte // the content of each finished backup, by its snapshot's id
}

func newBackups(s *sim) *backups { return &backups{s, map[string][]byte{}} }

// begin requests a snapshot. It returns nil if that is refused.
func (b *backups) begin(series string) *sim {
	return b.cloneAs(&metapb.CreateVolume{Name: block.NewUUID().String(), Policy: b.volume().Wanted(), Snapshot: true, BackupSeries: series})
}

// end deletes a snapshot. Unless the backup is abandoned or a replica is unreadable, the snapshot first
// becomes a baseline.
func (b *backups) end(snapshot *sim, abandoned bool) {
	content, whole := make([]byte, snapshot.volume().Size), !abandoned
	for off := int64(0); whole && off < int64(len(content)); off += groupSize {
		copies := snapshot.copiesAt(off)
		if whole = len(copies) > 0 || b.view().ExtentGroup(snapshot.id, geometry.ExtentGroup(off)) == nil; len(copies) > 0 {
			copy(content[off:], oneOf(b.rand, copies...).content)
		}
	}
	if whole {
		b.stored[snapshot.id.String()] = content
		b.must("release", undo(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Release{Release: &metapb.ReleaseSnapshotRequest{SnapshotId: snapshot.id.String()}}}))
	}
	b.must("delete", &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: snapshot.id.String()}}})
}

// groupCopy is an extent group of a snapshot on one disk.
type groupCopy struct {
	disk    *disk
	image   replica.InSyncImage
	content []byte
}

// copiesAt returns the in-sync replicas of the extent group at off that the leader could ask.
func (s *sim) copiesAt(off int64) (copies []groupCopy) {
	length := min(groupSize, s.volume().Size-off)
	for _, m := range s.view().Replicas(s.id) {
		c := groupCopy{
			disk: s.net.disk(diskID(m.DiskId)), content: make([]byte, length),
			image: replica.InSyncImage{Volume: s.id, Admitted: block.Generation(m.AdmittedGeneration), Stamp: block.Stamp(m.Stamp)},
		}
		holds := m.State == metapb.Replica_IN && slices.Contains(s.view().ExtentGroup(s.id, geometry.ExtentGroup(off)).GetDisks(), m.DiskId)
		if holds && c.disk != nil && c.disk.isOpen() &&
			c.disk.store.Diff(context.Background(), c.disk.id, replica.InSyncImage{}, c.image, testkit.Must(block.NewChangeMap(off, length))) == nil &&
			s.readImage(c.disk.id.UUID, c.content, off) == nil {
			copies = append(copies, c)
		}
	}
	return copies
}

// check fails if a record omits a change since any baseline. It returns the bytes that each disk with a
// record lists since the newest baseline.
func (b *backups) check(snapshot *sim) (listed map[*disk]int64) {
	b.t.Helper()
	for _, base := range b.volume().Baselines {
		listed = map[*disk]int64{}
		since := block.Baseline{Snapshot: volumeID(base.SnapshotId), Generation: block.Generation(base.Generation)}
		old := append(bytes.Clone(b.stored[base.SnapshotId]), make([]byte, snapshot.volume().Size)...)
		for off := int64(0); off < snapshot.volume().Size; off += groupSize {
			for _, c := range snapshot.copiesAt(off) {
				m, restored := testkit.Must(block.NewChangeMap(off, int64(len(c.content)))), bytes.Clone(old[off:][:len(c.content)])
				if c.disk.store.MarkChanged(c.disk.id, since, c.image, m) != nil {
					continue
				}
				listed[c.disk] += 0
				for r := range m.Ranges() {
					b.count("backup: a record lists a change")
					if listed[c.disk] += r.Length; r.Change == block.ChangedToZero {
						clear(restored[r.Offset-off:][:r.Length])
					} else {
						copy(restored[r.Offset-off:][:r.Length], c.content[r.Offset-off:])
					}
				}
				if !bytes.Equal(restored, c.content) {
					b.failf("the record of disk %d omits a change in the extent group at %d", c.disk.n, off)
				}
			}
		}
	}
	return listed
}

// backUp makes one backup, and returns the result of its check.
func (b *backups) backUp(series string) map[*disk]int64 {
	b.t.Helper()
	snapshot := b.begin(series)
	b.until("the snapshot is taken", func() bool { return !snapshot.pending() })
	defer b.end(snapshot, false)
	return b.check(snapshot)
}

// expect makes a backup, for which exactly the given disks must list so many bytes.
func (b *backups) expect(what string, changed int64, disks ...*disk) {
	b.t.Helper()
	listed := b.backUp("hourly")
	if len(listed) != len(disks) || slices.ContainsFunc(disks, func(d *disk) bool { n, ok := listed[d]; return !ok || n != changed }) {
		b.failf("%s: %d disks have a record, with %v bytes; want %d with %d", what, len(listed), listed, len(disks), changed)
	}
}

// TestRandomBackups makes overlapping backups of two series during a random run.
func TestRandomBackups(t *testing.T) {
	if *seedFlag < 0 && *baseFlag == 0 {
		meetAll(t, []string{"backup: a record lists a change"}, 20, backupsRun)
	}
	eachSeed(t, 8, func(t *testing.T, seed uint64) { backupsRun(t, seed) })
}

func backupsRun(t *testing.T, seed uint64) *sim {
	t.Helper()
	return randomRunWith(t, seed, *replicasFlag, func(o *owner, end time.Duration) {
		b := newBackups(o.sim)
		for _, series := range []string{"hourly", "manual"} {
			var snapshot *sim
			var step func()
			step = func() {
				switch over := o.now >= end; {
				case snapshot == nil && over:
					return
				case snapshot == nil:
					snapshot = b.begin(series)
				case !snapshot.pending():
					b.check(snapshot)
					fallthrough
				case over:
					b.end(snapshot, snapshot.pending() || o.chance(20))
					snapshot = nil
				}
				o.after(o.between(0, 2*time.Second), step)
			}
			step()
		}
	})
}

func TestRecordsListExactlyTheChanges(t *testing.T) {
	const page = block.SizeQuantum
	s, n1 := onThree(t, 1)
	b, first, second, third := newBackups(s), s.on(0), s.on(1), s.on(2)
	change := func(at int64) { s.do(n1, write(at*page, page), write((at+2)*page, blockSize), flush()) }
	s.do(n1, write(0, 16*page))
	b.expect("the first backup", 0)
	b.expect("no change", 0, first, second, third)

	change(1)
	s.do(n1, trim(8*page, page))
	b.expect("writes and a trim", 3*page, first, second, third)

	change(1)
	abandoned := b.begin("hourly")
	s.until("the snapshot is taken", func() bool { return !abandoned.pending() })
	b.end(abandoned, true)
	change(2)
	b.expect("an abandoned backup", 4*page, first, second, third)

	change(1)
	third.host.server.kill()
	change(2)
	third.host.server.start()
	s.joins(third)
	b.expect("a crash of a secondary", 4*page, first, second)

	change(1)
	s.killed()
	s.back(n1)
	s.until("all is well", func() bool { return s.problem() == "" })
	change(2)
	b.expect("a crash of the primary", 4*page, second, third)
}

// Without a reference, the resync of a snapshot would read the whole volume.
func TestReturningDiskSkipsTheSnapshotOfABackup(t *testing.T) {
	s, n1 := onThree(t, 1)
	b, out := newBackups(s), s.on(2)
	b.backUp("hourly")
	s.away(n1, out, 1)
	snapshot := b.begin("hourly")
	s.until("the snapshot is taken", func() bool { return !snapshot.pending() })
	snapshot.do(snapshot.device("n2"), read(0, blockSize))
	out.host.server.start()
	s.joins(out)
	s.run(time.Minute)
	if snapshot.isIn(out) {
		t.Error("the snapshot was resynced during its upload")
	}
	if h := copyorder.New(s.view).Hold(snapshot.id, out.id, nil); !h.HoldsResync(4<<30, time.Minute) || h.HoldsResync(4<<30, 62*time.Minute) {
		t.Error("the resync does not begin after an hour")
	}
}
