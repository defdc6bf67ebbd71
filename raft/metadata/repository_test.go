package metadata

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func recordRepository(target string, id int, replace bool) *metapb.Command {
	r := &metapb.RecordRepositoryRequest{Target: target, RepositoryId: fmt.Sprintf("%016x", id), Replace: replace}
	return &metapb.Command{Level: Level, Kind: &metapb.Command_RecordRepository{RecordRepository: r}}
}

func directory(n int) string { return fmt.Sprintf("%s%016x", DirectoryPrefix, n) }

// The model keeps the targets for ever, and the directories in a queue.
func TestRepositoriesAgainstModel(t *testing.T) {
	t.Parallel()
	s, random := prepared(t), rand.New(rand.NewPCG(*seed, 0))
	known, queue := map[string]string{}, []string{}
	for range 500 {
		target := []string{"a", "b", "not a name", DirectoryPrefix + "x", directory(random.IntN(150))}[min(random.IntN(16), 4)]
		c := recordRepository(target, random.IntN(20)-1, random.IntN(2) == 0)
		c.Level -= uint32(random.IntN(10) / 9)
		in, events := c.GetRecordRepository(), 0
		var want error
		switch {
		case c.Level < RepositoryLevel:
			want = block.ErrUnavailable
		case in.RepositoryId[0] == '-' || target == "not a name" || target == DirectoryPrefix+"x":
			want = block.ErrInvalid
		case known[target] == in.RepositoryId || known[target] != "" && !in.Replace:
		case len(target) == 1:
			events, known[target] = min(len(known[target]), 1), in.RepositoryId
		default:
			known[target], queue = in.RepositoryId, append(slices.DeleteFunc(queue, func(d string) bool { return d == target }), target)
			if len(queue) > maxDirectories {
				delete(known, queue[0])
				queue = queue[1:]
			}
		}
		r, got := s.apply(c), map[string]string{}
		for _, k := range s.View().Settings().GetRepositories() {
			got[k.Target] = s.View().Repository(k.Target)
		}
		if !errors.Is(r.Err, want) || len(r.Events) != events || !maps.Equal(got, known) {
			t.Fatalf("seed %d, %v: got %+v and %v, want %v, %d events and %v", *seed, c, r, got, want, events, known)
		}
	}
	if hashOf(throughSnapshot(t, s.State).View()) != hashOf(s.View()) || len(queue) != maxDirectories {
		t.Errorf("seed %d: a snapshot changes the state, or only %d directories were recorded", *seed, len(queue))
	}
}

func TestBrokenRepositoriesAreFound(t *testing.T) {
	for name, change := range map[string]func(*View){
		"an invalid id":  func(v *View) { v.settings.Repositories[0].RepositoryId = "x" },
		"a target twice": func(v *View) { v.settings.Repositories[0].Target = "b" },
		"a lower level":  func(v *View) { v.level = RepositoryLevel - 1 },
	} {
		s := prepared(t)
		s.must(recordRepository("a", 1, false))
		s.must(recordRepository("b", 2, false))
		if change(s.View()); Check(s.View()) == nil {
			t.Errorf("%s passes", name)
		}
	}
}

// withLostBackup returns a volume whose last backup is b2, and the command that replaces a backup.
func withLostBackup(t *testing.T) (revertLab, func(last string) *metapb.Command) {
	l := revertLab{&script{newChecked(t)}, t}
	l.do("init", "node n1 disks=d1:100GiB", "create v1 name=db")
	l.db().Policy.BackupSchedule = "1h"
	l.db().Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{
		Target: metapb.DefaultBackupTarget, Timing: &metapb.ScheduleTiming{Schedule: "1h"}, Last: &metapb.ScheduledJob{BackupId: "b2"}, Failure: &metapb.ScheduleFailure{},
	}}
	return l, func(last string) *metapb.Command {
		step := &metapb.ScheduleCommand_Replace_{Replace: &metapb.ScheduleCommand_Replace{LastBackupId: last, LostBackupId: last}}
		return &metapb.Command{Level: Level, Kind: &metapb.Command_Schedule{Schedule: &metapb.ScheduleCommand{VolumeId: id("v1"), Kind: backupSchedule, Step: step}}}
	}
}

func TestLostBackupIsReplacedOnce(t *testing.T) {
	l, replace := withLostBackup(t)
	early, version := replace("b2"), l.db().Version
	early.Level = RepositoryLevel - 1
	l.rejects(early, block.ErrUnavailable)
	if l.must(replace("b1")).Changed || l.must(replace("")).Changed {
		t.Error("the loss of an earlier backup made a job due")
	}
	l.once(replace("b2"))
	if state := l.db().Schedules.Backup; state.LostBackupId != state.Last.BackupId || state.Failure != nil || l.db().Version != version || !slices.Equal(historyOf(l.View(), BackupLost), []string{"BackupLost 1"}) {
		t.Errorf("the volume is %v, with the events %v", l.db().Volume, historyOf(l.View(), BackupLost))
	}
}

func TestStateAtOldestLevel(t *testing.T) {
	l, replace := withLostBackup(t)
	l.once(replace("b2"), recordRepository("a", 1, false))
	before := hashOf(l.View())
	_, old, err := DecodeBackup(backupFile(t, BackupHeader{}, l.View().AtOldestLevel()))
	testkit.Check(t, err)
	if state := old.Volume(volumeID("v1")).Schedules.Backup; old.StoredLevel() != OldestLevel || old.Repository("a") != "" || state.LostBackupId != "" || state.Last.BackupId != "b2" {
		t.Errorf("the state has level %d, the settings %v and the job %v", old.StoredLevel(), old.Settings(), state)
	}
	recovered := testkit.Must(NewEpoch(l.View(), Epoch{Number: 1}))
	if hashOf(l.View()) != before || recovered.StoredLevel() != Level || recovered.Repository("a") == "" {
		t.Errorf("the original has changed, or a quorum recovery gives level %d and the settings %v", recovered.StoredLevel(), recovered.Settings())
	}
}

func TestUnverifiedBlocksAreArchivedAsALoss(t *testing.T) {
	const kind = "BlocksUnverified"
	for _, row := range []struct {
		archivedAt, churnAt uint32
		kept                int
	}{{12, 12, 0}, {12, 13, 1}, {13, 13, 1}} {
		c := newChronicle(t, row.archivedAt)
		c.volumes(kind, 1, time.Minute)
		c.volumes(BlocksLost, 1, time.Minute)
		c.volumes(Attached, EventsKept, time.Minute)
		restored := &chronicle{&checked{throughSnapshot(t, c.State), t, c.next}, c.level, c.now}
		for _, voter := range []*chronicle{c, restored} {
			voter.level = row.churnAt
			voter.volumes(Attached, archivedPerTopic+1, time.Minute)
		}
		if got := historyOf(c.View(), kind); len(got) != row.kept || hashOf(restored.View()) != hashOf(c.View()) {
			t.Errorf("%+v: the history has %q, or a voter that has read a snapshot disagrees", row, got)
		}
		var file bytes.Buffer // both topics may be full, and level 12 has room for only one
		testkit.Check(t, Encode(&file, c.View().AtOldestLevel()))
		testkit.Must(Decode(&file))
	}
}
