package metadata

import (
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// restoreInPlace gives v1 a backup.
func (l revertLab) restoreInPlace(backup, snapshot string) {
	l.once(overwriteOf("v1", snapshot, "backup "+backup+" in place"), l.loadStep(metapb.UpdateLoadRequest_BEGIN))
	l.do("take-cut v1 "+snapshot, "finish-cut v1 "+snapshot)
	l.once(l.loadStep(metapb.UpdateLoadRequest_PROGRESS), l.loadStep(metapb.UpdateLoadRequest_FINISH))
}

func TestRestoresInPlaceKeepTheLastOtherSource(t *testing.T) {
	l := newRevertLab(t)
	for i, step := range [][2]string{{"a-1", "a-1"}, {"b-1", "a-1 b-1"}, {"b-2", "a-1 b-2"}, {"c-1", "b-2 c-1"}} {
		snapshot := fmt.Sprint("v", 5+i)
		l.restoreInPlace(step[0], snapshot)
		var got []string
		for _, r := range l.db().Restorations {
			got = append(got, r.Backup)
		}
		finished := l.db().Restorations[len(got)-1].Finished
		if before := l.View().lookupText(id(snapshot)).Created; strings.Join(got, " ") != step[1] || before == nil || before.Compare(finished) >= 0 {
			t.Errorf("after %s, the volume has %v, and its snapshot the position %v", step[0], l.db().Restorations, before)
		}
	}
}

func TestTickStartsTheClockRecord(t *testing.T) {
	l := newRevertLab(t)
	tick := &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Tick_{Tick: &metapb.ScheduleCommand_Tick{}}}
	if r := l.apply(&metapb.Command{Level: Level, Kind: &metapb.Command_Schedule{Schedule: tick}}); !r.Changed || l.View().settings.Clock == nil {
		t.Fatalf("a tick: %+v", r)
	}
}
