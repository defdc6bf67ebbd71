package metadata

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// stoppedAtLevel8 is a cluster of 0.1.0 with a written volume. Node n2 never returns.
func stoppedAtLevel8(t *testing.T) revertLab {
	l := revertLab{&script{newChecked(t)}, t}
	l.do("init level=1", "node n1 disks=d1:100GiB announces=8 level=1", "node n2 announces=8 level=8",
		"create v1 name=db level=8", "grant v1 level=8", "takeover v1 level=8", "commit v1 runs=0:d1 level=8")
	return l
}

func TestOlderStateIsReadAtOldestLevel(t *testing.T) {
	v := stoppedAtLevel8(t).View()
	if v.StoredLevel() != 8 || v.Level() != OldestLevel || New().View().Level() != OldestLevel {
		t.Errorf("the state has level %d, and commands get %d", v.StoredLevel(), v.Level())
	}
	if m := v.Map(volumeID("v1")); !m.Checksums || !m.Stamps || !m.Planned || m.Volume.Integrity.GetComplete() {
		t.Errorf("the map is %v", m)
	}
}

func TestFirstCommandRaisesTheLevel(t *testing.T) {
	for name, first := range map[string]func(revertLab) *View{
		"a registration": func(l revertLab) *View {
			l.do(fmt.Sprint("node n1 disks=d1:100GiB process=p2 level=", l.View().Level()))
			return l.View()
		},
		"an empty report of stamps, which changes nothing else": func(l revertLab) *View {
			l.once(&metapb.Command{Level: l.View().Level(), Kind: &metapb.Command_ReportStamps{ReportStamps: &metapb.ReportStampsRequest{}}})
			return l.View()
		},
		"a quorum recovery": func(l revertLab) *View {
			return testkit.Must(NewEpoch(l.View(), Epoch{Number: 1, Time: 1, Keep: []string{"n1", "n2"}}))
		},
	} {
		l := stoppedAtLevel8(t)
		before := l.db().Version
		v := first(l)
		vol := v.Volume(volumeID("v1"))
		if v.StoredLevel() != OldestLevel || v.Node("n2").FeatureLevel != 8 || vol.Integrity == nil || vol.Version <= before {
			t.Errorf("after %s, the state has level %d and the volume %v", name, v.StoredLevel(), vol)
		}
		events, _ := v.Events(0)
		wakes := func(e *metapb.Event) bool { return e.Type == ChecksumsEnabled && e.Node == "n1" }
		if vol.Recovery == nil && !slices.ContainsFunc(events, wakes) {
			t.Errorf("after %s, no event wakes the primary", name)
		}
	}
}

// A server can go back to the last release until the first command after the last registration.
func TestLevelRisesAfterTheLastServer(t *testing.T) {
	l := revertLab{&script{newChecked(t)}, t}
	l.do("init level=12")
	for _, step := range []struct {
		line          string
		level, stored uint32
	}{
		{"node n1 announces=12", 12, 12}, {"node n2 announces=12", 12, 12}, {"node n1", 12, 12}, {"node n1 announces=12", 12, 12},
		{"node n2", 12, 12}, {"node n1", 13, 12}, {"consumer k1", 13, 13}, {"node n1 announces=12", 13, 13},
	} {
		l.do(fmt.Sprint(step.line, " level=", l.View().Level()))
		if v := l.View(); v.Level() != step.level || v.StoredLevel() != step.stored {
			t.Fatalf("%+v: the level is %d, and the stored one %d", step, v.Level(), v.StoredLevel())
		}
	}
}

// A voter of 0.5.0 keeps its level too, and all voters must agree.
func TestCommandWithoutEffectKeepsTheLevel(t *testing.T) {
	l := stoppedAtLevel8(t)
	l.do("delete v9")
	l.refuses("resize v9 size=1GiB", block.ErrNotFound, "no volume")
	if level := l.View().StoredLevel(); level != 8 {
		t.Errorf("the state has level %d", level)
	}
}

func TestH81FeatureNeedsItsLevel(t *testing.T) {
	next := []feature{{Level + 1, "deletions", func(c *metapb.Command) bool { return c.GetDeleteVolume() != nil }}}
	for _, row := range []struct {
		command *metapb.Command
		level   uint32
		want    error
	}{{remove("v1"), Level, block.ErrUnavailable}, {remove("v1"), Level + 1, nil}, {create("v1", "db", gib), Level, nil}} {
		row.command.Level = row.level
		if err := checkLevel(row.command, next); !errors.Is(err, row.want) {
			t.Errorf("%v: got %v, want %v", row.command, err, row.want)
		}
	}
}
