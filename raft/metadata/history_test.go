package metadata

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// chronicle records many events. It checks no step, because that would take too long.
type chronicle struct {
	*checked
	level uint32
	now   time.Duration
}

func newChronicle(t failer, level uint32) *chronicle {
	return &chronicle{checked: prepared(t), level: level, now: time.Hour}
}

func (c *chronicle) command(e *metapb.Event) *metapb.Command {
	return &metapb.Command{Level: c.level, Time: int64(c.now), Kind: &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: e}}}
}

// volumes records an event for each of n volumes, a step apart.
func (c *chronicle) volumes(kind string, n int, step time.Duration) {
	for i := range n {
		c.now += step
		c.next++
		if r := c.Apply(c.next, c.command(&metapb.Event{Type: kind, VolumeId: id(fmt.Sprint("v", i+1)), Node: "n1"})); r.Err != nil {
			c.t.Fatalf("%v", r.Err)
		}
	}
}

func (c *chronicle) outage(node string, until time.Duration) *metapb.Command {
	o := &metapb.RecordOutage{Outage: &metapb.Outage{Node: node, Since: int64(c.now - 10*time.Second)}, Until: int64(until)}
	return &metapb.Command{Level: c.level, Time: int64(c.now), Kind: &metapb.Command_RecordOutage{RecordOutage: o}}
}

func historyOf(v *View, types ...string) (lines []string) {
	for _, g := range v.History(&metapb.ListEventsRequest{Types: types}) {
		lines = append(lines, fmt.Sprint(g.First.Type, " ", g.Count))
	}
	return lines
}

func TestStormKeepsItsCause(t *testing.T) {
	c := newChronicle(t, 9)
	c.must(c.outage("n1", 0))
	c.volumes(MemberLeft, 10_000, time.Millisecond)
	c.must(c.outage("n1", c.now))
	c.volumes(MemberJoined, 10_000, time.Millisecond)

	_, backedUp, err := DecodeBackup(backupFile(t, BackupHeader{}, c.View()))
	testkit.Check(t, err)
	recovered, err := NewEpoch(backedUp, Epoch{Number: 1})
	testkit.Check(t, err)
	want := []string{"NodeDown 1", "MemberLeft 10000", "NodeUp 1", "MemberJoined 10000"}
	for name, v := range map[string]*View{"state": c.View(), "snapshot": throughSnapshot(t, c.State).View(), "recovery": recovered} {
		if got := historyOf(v, NodeDown, NodeUp, MemberLeft, MemberJoined); !slices.Equal(got, want) {
			t.Errorf("%s: %q", name, got)
		}
	}
	if own := c.View().History(&metapb.ListEventsRequest{VolumeId: id("v9500")}); len(own) != 1 || own[0].Count != 1 {
		t.Errorf("a volume's event in the ring: %v", own)
	}
}

func TestVolumeChurnDisplacesOnlyVolumeEvents(t *testing.T) {
	c := newChronicle(t, 9)
	for _, e := range []*metapb.Event{
		{Type: VolumeCreated, VolumeId: id("v1")}, {Type: BlocksLost, VolumeId: id("v1")}, {Type: DiskLost, DiskId: id("d1")}, {Type: CredentialRevoked},
	} {
		c.must(c.command(e))
	}
	c.volumes(Attached, EventsKept+archivedPerTopic+1, time.Minute)
	if got := historyOf(c.View(), VolumeCreated, BlocksLost, DiskLost, CredentialRevoked); !slices.Equal(got, []string{"BlocksLost 1", "DiskLost 1", "CredentialRevoked 1"}) {
		t.Errorf("%q", got)
	}
	if n := len(historyOf(c.View(), Attached)); n != EventsKept+archivedPerTopic {
		t.Errorf("%d volume events are kept", n)
	}
}

// The steps are checked: neither a dry run nor a command modifies the archive of an earlier View.
func TestArchiveIsTheSameAfterASnapshot(t *testing.T) {
	c := newChronicle(t, 9)
	c.volumes(Attached, EventsKept, time.Millisecond)
	restored := throughSnapshot(t, c.State)
	for i := range 20 {
		command := c.command(&metapb.Event{Type: Detached})
		c.must(command)
		if restored.Apply(c.next, command); i%7 == 0 {
			restored = throughSnapshot(t, restored)
		}
	}
	if len(c.View().archive[topicVolumes]) != 1 || hashOf(restored.View()) != hashOf(c.View()) {
		t.Errorf("archived %v, and after snapshots %v", c.View().archive, restored.View().archive)
	}
}

func TestNothingIsArchivedBelowLevel9(t *testing.T) {
	c := newChronicle(t, 8)
	c.volumes(Attached, 2*EventsKept, time.Millisecond)
	if len(c.View().archive.groups()) > 0 {
		t.Fatalf("archived: %v", c.View().archive)
	}
	c.level = 9
	c.volumes(Detached, EventsKept, time.Millisecond)
	if got := historyOf(c.View()); !slices.Equal(got, []string{"Attached 1000", "Detached 1000"}) {
		t.Errorf("after the upgrade: %q", got)
	}
}

func TestOutageIsRecordedOnce(t *testing.T) {
	c := newChronicle(t, 9)
	for i, step := range []struct {
		command *metapb.Command
		want    string
	}{
		{c.outage("n1", c.now), ""},
		{c.outage("n1", 0), `node "n1" is down: no answer for 10s`},
		{c.outage("n1", 0), ""},
		{c.outage("n1", c.now+time.Minute), `node "n1" is up again after 1m10s`},
		{c.outage("n1", c.now+time.Minute), ""},
		{c.outage("n1", 0), `node "n1" is down: no answer for 10s`},
	} {
		got := ""
		for _, e := range c.must(step.command).Events {
			got += e.Message
		}
		if got != step.want {
			t.Errorf("step %d: %q", i, got)
		}
		c.State = throughSnapshot(t, c.State)
	}
	c.must(&metapb.Command{Level: Level, Kind: &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: "n1"}}})
	if r := c.apply(c.outage("n1", 0)); !errors.Is(r.Err, block.ErrNotFound) || c.View().Outage("n1") != nil {
		t.Errorf("a removed node: %v, %v", r.Err, c.View().Outage("n1"))
	}
}

func TestDecodeRefusesABrokenHistory(t *testing.T) {
	c := newChronicle(t, 9)
	c.volumes(Attached, EventsKept+20, time.Millisecond)
	good := c.View().archive[topicVolumes][0]
	archived := func(list ...*metapb.EventGroup) func(*View) {
		return func(v *View) { v.archive[topicVolumes] = list }
	}
	for name, change := range map[string]func(*View){
		"no first event":  archived(&metapb.EventGroup{Count: 1}),
		"no count":        archived(&metapb.EventGroup{First: good.First, LastIndex: good.LastIndex}),
		"into the ring":   archived(&metapb.EventGroup{First: good.First, Count: good.Count, LastIndex: c.next}),
		"twice":           archived(good, good),
		"an unknown node": func(v *View) { v.outages = v.outages.Set("n9", &metapb.Outage{Node: "n9"}) },
	} {
		v := *c.View()
		change(&v)
		var file bytes.Buffer
		testkit.Check(t, Encode(&file, &v))
		if _, err := Decode(&file); !errors.Is(err, block.ErrCorrupt) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// BenchmarkArchive is the worst case: the topic is full, and each event searches all of it.
func BenchmarkArchive(b *testing.B) {
	var a archive
	for i := 0; b.Loop(); i++ {
		a = a.with(&metapb.Event{Type: MemberLeft, VolumeId: "v", Node: fmt.Sprint("n", i%1000)}, Level)
	}
}
