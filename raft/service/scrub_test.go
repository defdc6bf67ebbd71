package service

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const day = 24 * time.Hour

// guarded is a cluster with the default settings for scrubs and corruption, and one disk per node.
type guarded struct {
	*world
	disks []*metapb.Disk
}

func newGuarded(t *testing.T, nodes int, config ...func(*Config)) *guarded {
	t.Helper()
	defaults := func(c *Config) { c.ScrubInterval, c.CorruptionLimit = DefaultScrubInterval, DefaultCorruptionLimit }
	g := &guarded{world: newWorld(t, append([]func(*Config){defaults}, config...)...)}
	for i := range nodes {
		g.disks = append(g.disks, disk(i+1, 100*gib))
	}
	g.beat(g.disks...)
	return g
}

// after lets time pass, hears from all nodes, and runs a round.
func (g *guarded) after(d time.Duration) {
	g.t.Helper()
	g.clock.pass(d)
	g.beat(g.disks...)
	state, _ := g.node.Leadership()
	g.service.leader.IntegrityRound(g.t.Context(), state.Term)
}

// filled creates a volume with one extent group, served by the node of the first disk.
func (g *guarded) filled(name string, on ...*metapb.Disk) *primary {
	g.t.Helper()
	g.clock.pass(time.Millisecond)
	p := g.serve(g.createReplicated(name, uint32(len(on))).Id, "n"+strings.TrimPrefix(on[0].Path, "/disk"), on...)
	p.commit(on...)
	return p
}

func (g *guarded) scrubbing(want ...string) {
	g.t.Helper()
	var got []string
	for _, vol := range g.service.store.view().Volumes(metadata.Position{}, 0) {
		if vol.Integrity.GetRunning() != nil {
			got = append(got, vol.Name)
		}
	}
	if !slices.Equal(got, want) {
		g.t.Fatalf("scrubbing %q, want %q", got, want)
	}
}

func (g *guarded) scrub(name string, cancel bool) (*metapb.Scrub, error) {
	r, err := g.ScrubVolume(g.t.Context(), &metapb.ScrubVolumeRequest{Volume: byName(name), Cancel: cancel})
	return r.GetScrub(), err
}

func (g *guarded) mustScrub(name string, cancel bool) *metapb.Scrub {
	g.t.Helper()
	s, err := g.scrub(name, cancel)
	testkit.Check(g.t, err)
	return s
}

func (g *guarded) setChecksums(name string, on bool) {
	g.t.Helper()
	if _, err := g.SetVolumePolicy(g.t.Context(), &metapb.SetVolumePolicyRequest{Volume: byName(name), Changes: &metapb.Policy{Checksums: &on}}); err != nil {
		g.t.Fatal(err)
	}
}

// mentions fails unless the status has, or lacks, a condition with the text.
func (g *guarded) mentions(text string, want bool) {
	g.t.Helper()
	list := g.status()
	if slices.ContainsFunc(list, func(c *metapb.Condition) bool { return strings.Contains(c.Problem, text) }) != want {
		g.t.Errorf("the status mentions %q: %t: %v", text, !want, list)
	}
}

// report sends the progress of the volume's running scrub.
func (p *primary) report(s *metapb.Scrub, done bool) {
	p.w.t.Helper()
	s.Id = p.refresh().Volume.Integrity.Running.GetId()
	in := &metapb.ReportScrubRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, Scrub: s, Done: done}
	if _, err := p.w.ReportScrub(p.w.t.Context(), in); err != nil {
		p.w.t.Fatal(err)
	}
}

func TestScrubVolume(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 2)
	p := g.filled("a", g.disks...)
	g.filled("b", g.disks...)
	if first, again := g.mustScrub("a", false), g.mustScrub("a", false); first.Id != 1 || !first.Manual || !proto.Equal(first, again) {
		t.Errorf("started %v, then %v", first, again)
	}
	g.mustScrub("b", false)
	g.scrubbing("a", "b")
	p.report(&metapb.Scrub{Offset: gib / 4}, false)
	if s := g.volume("a").Volume.Integrity.Running; s.BytesDone != gib/4 || s.BytesTotal != gib {
		t.Errorf("progress: %v", s)
	}
	p.must(&metapb.ProposeRequest_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{}}) // at the version from before the report
	if cancelled, again := g.mustScrub("b", true), g.mustScrub("b", true); cancelled.GetId() != 1 || again != nil {
		t.Errorf("cancelled %v, then %v", cancelled, again)
	}
	g.setChecksums("b", false)
	_, err := g.scrub("b", false)
	wantError(t, err, block.ErrPrecondition, "has no checksums")
	g.create("empty", gib)
	if s := g.mustScrub("empty", false); s.GetFinishedAt() == 0 {
		t.Errorf("an empty volume: %v", s)
	}

	// The scrub of a detached volume continues under another primary.
	g.clock.pass(time.Minute)
	g.beat(g.disks[1])
	state, _ := g.node.Leadership()
	g.service.leader.Rebuilder.Round(t.Context(), state.Term)
	if a, b := g.volume("a"), g.volume("b"); a.Grant.Node != "n2" || a.Volume.Integrity.Running.Offset != gib/4 || b.Grant.Node != "n1" {
		t.Errorf("without n1: %v and %v", a, b)
	}
	_, err = g.ReportScrub(t.Context(), &metapb.ReportScrubRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, Scrub: &metapb.Scrub{Id: 1}})
	wantError(t, err, block.ErrStale)
}

func TestProvenRepairsAreStored(t *testing.T) {
	t.Parallel()
	g := &guarded{world: cloneWorld(t)}
	p := g.filled("a", disk(1, 100*gib))
	g.mustScrub("a", false)
	p.report(&metapb.Scrub{Repaired: 2, Proven: 1}, true)
	if stored := g.volume("a").Volume.Integrity.Last; stored.Proven != 1 || stored.Repaired != 2 {
		t.Errorf("stored {%v}", stored)
	}
}

func TestScrubSchedule(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 4)
	d := g.disks
	old, wide := g.filled("old", d[0]), g.filled("wide", d[0], d[1])
	young, apart := g.filled("young", d[1]), g.filled("apart", d[3])
	degraded := g.filled("degraded", d[2], d[3])
	testkit.Check(t, degraded.markOut(d[3], true))
	g.after(6 * day)
	g.scrubbing()
	g.after(day)
	g.scrubbing("apart", "old") // n2 is reserved for the older of its volumes
	old.report(&metapb.Scrub{}, true)
	apart.report(&metapb.Scrub{}, true)
	g.after(time.Second)
	g.scrubbing("wide")

	g.after(scrubStuckAfter - time.Second)
	wide.report(&metapb.Scrub{Offset: 4096}, false)
	g.after(time.Minute)
	g.after(time.Minute)
	g.scrubbing("wide")
	g.after(scrubStuckAfter)
	g.scrubbing("young")
	young.report(&metapb.Scrub{}, true)
	g.after(time.Minute)
	g.scrubbing()
	g.after(restAfterCancel)
	g.scrubbing("wide")

	g.mentions("overdue", false)
	g.after(7 * day)
	says(t, g.status(), "volume degraded", "overdue")
	says(t, g.volume("degraded").Conditions, "volume degraded", "overdue")
}

func TestScrubsAddMissingChecksums(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 3, func(c *Config) { c.ScrubInterval = 0 })
	p := g.filled("a", g.disks[:2]...)
	g.setChecksums("a", false)
	g.after(100 * day)
	g.scrubbing()
	g.setChecksums("a", true)
	for _, rest := range []time.Duration{minPartialRest, 2 * minPartialRest} {
		g.after(time.Second)
		g.scrubbing("a")
		p.report(&metapb.Scrub{Partial: true}, true)
		g.after(rest - time.Second)
		g.scrubbing()
	}
	g.drain(&metapb.DrainRequest{Node: "n2"})
	g.plan()
	g.after(time.Second)
	g.scrubbing() // it is moving
	if _, err := p.replace(0); err != nil {
		t.Fatal(err)
	}
	g.after(time.Second)
	g.scrubbing("a")
	p.report(&metapb.Scrub{}, true)
	g.after(100 * day)
	g.scrubbing()
	g.mentions("overdue", false)
}

func TestDamageIsReported(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 1)
	p := g.filled("a", g.disks...)
	clean := func() {
		g.mustScrub("a", false)
		p.report(&metapb.Scrub{}, true)
		g.mentions("damaged data", false)
	}
	g.mustScrub("a", false)
	p.report(&metapb.Scrub{Conflicts: 1, Damaged: []*metapb.ByteRange{{Offset: 8192, Length: 4096}}}, true)
	says(t, g.status(), "volume a", "damaged data", "offset 8192", "Overwrite")
	clean()
	for _, kind := range []string{"BlocksRepaired", "ChecksumsRebuilt", "BlocksOutvoted", "ReplicasDisagree", "BlocksLost"} {
		for range 2 * eventBurst {
			e := &metapb.Event{Type: kind, VolumeId: p.fence.VolumeId, Message: "some blocks"}
			if _, err := g.ReportEvent(t.Context(), &metapb.ReportEventRequest{Event: e}); err != nil {
				t.Fatal(err)
			}
			if metadata.ReportsDamage(e) { // also beyond the rate limit
				says(t, g.volume("a").Conditions, "volume a", "damaged data", "some blocks")
				clean()
			}
		}
		g.mentions("damaged data", false)
	}
}

// A scrub that pauses for a resync keeps its progress, and one that was partial is repeated soon.
func TestScrubOfADegradedVolume(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 2)
	p := g.filled("a", g.disks...)
	g.after(7 * day)
	p.report(&metapb.Scrub{Partial: true}, true)
	g.after(minPartialRest)
	g.scrubbing("a")
	p.refresh()
	testkit.Check(t, p.markOut(g.disks[1], true))
	g.after(time.Second)
	g.after(2 * scrubStuckAfter)
	g.scrubbing("a")
}

// A snapshot is read in full while its source's last scrub was partial.
func TestScrubOfASnapshotWaitsForItsSource(t *testing.T) {
	t.Parallel()
	for name, release := range map[string]func(*guarded, *primary){
		"the source is scrubbed": func(g *guarded, p *primary) {
			g.mustScrub("a", false)
			p.report(&metapb.Scrub{}, true)
			g.after(time.Second)
		},
		"the source stays degraded": func(g *guarded, p *primary) {
			p.refresh()
			testkit.Check(g.t, p.markOut(g.disks[1], true))
			g.after(DefaultScrubInterval/4 - time.Minute)
			g.scrubbing()
			g.after(time.Minute)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newGuarded(t, 2)
			p := g.filled("a", g.disks...)
			g.clock.pass(time.Second)
			p.snapshotNow("a", "snap", true)
			g.after(DefaultScrubInterval)
			g.scrubbing("a")
			p.report(&metapb.Scrub{Partial: true}, true)
			g.after(time.Second)
			g.scrubbing()
			release(g, p)
			g.scrubbing("snap")
		})
	}
}
