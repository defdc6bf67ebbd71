package service

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// reportErrors sends a heartbeat with a disk's totals.
func (g *guarded) reportErrors(d *metapb.Disk, totals *metapb.DiskErrors) {
	g.t.Helper()
	in := &metapb.ReportDisksRequest{Node: "n" + strings.TrimPrefix(d.Path, "/disk"), Disks: []*metapb.Disk{d}, Errors: map[string]*metapb.DiskErrors{d.Id: totals}}
	if !g.service.leader.Nodes.Usage.Known(d.Id) {
		in.Contents = []*metapb.DiskContent{{DiskId: d.Id}}
	}
	if _, err := g.ReportDisks(g.t.Context(), in); err != nil {
		g.t.Fatal(err)
	}
}

// corrupt causes separate incidents on a disk.
func (g *guarded) corrupt(d *metapb.Disk, incidents int) {
	g.t.Helper()
	for range incidents {
		g.after(10 * time.Minute)
		g.reportErrors(d, &metapb.DiskErrors{CorruptBlocks: g.shown(d).Corruption.GetTotal() + 1})
	}
	g.after(time.Second)
}

func (g *guarded) shown(d *metapb.Disk) *metapb.Disk {
	g.t.Helper()
	r, err := g.ListDisks(g.t.Context(), &metapb.ListDisksRequest{})
	testkit.Check(g.t, err)
	return r.Disks[slices.IndexFunc(r.Disks, func(o *metapb.Disk) bool { return o.Id == d.Id })]
}

func (g *guarded) drained(d *metapb.Disk, want bool) {
	g.t.Helper()
	if got := g.shown(d); got.Drained != want {
		g.t.Fatalf("drained is not %t: %v", want, got)
	}
}

func TestIncidents(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 1, func(c *Config) { c.CorruptionLimit = 0 })
	d := g.disks[0]
	check := func(totals *metapb.DiskErrors, incidents int) {
		t.Helper()
		g.reportErrors(d, totals)
		if got := g.shown(d); len(got.Corruption.GetIncidents()) != incidents || got.Errors.GetReadErrors() != totals.ReadErrors {
			t.Fatalf("want %d incidents after %v: %v", incidents, totals, got)
		}
	}
	check(&metapb.DiskErrors{ReadErrors: 9}, 0)
	check(&metapb.DiskErrors{CorruptBlocks: 1}, 1)
	g.after(9 * time.Minute)
	check(&metapb.DiskErrors{CorruptBlocks: 50}, 1)
	g.restart()
	g.after(time.Hour)
	before := g.service.store.view().Index()
	check(&metapb.DiskErrors{CorruptBlocks: 50}, 1) // a new leader does not count it again
	if g.service.store.view().Index() != before {
		t.Error("unchanged totals made a log entry")
	}
	check(&metapb.DiskErrors{CorruptBlocks: 50, DamagedPages: 1}, 2)

	g.after(time.Hour)
	restarted := node("n1")
	restarted.Process = clusterID.String()
	if _, err := g.RegisterNode(t.Context(), &metapb.RegisterNodeRequest{Node: restarted, Disks: g.disks}); err != nil {
		t.Fatal(err)
	}
	check(&metapb.DiskErrors{}, 2)
	check(&metapb.DiskErrors{CorruptBlocks: 1}, 3)
	g.after(time.Second)
	g.drained(d, false)
	g.mentions("keeps corrupting", false)
}

func TestCorruptingDiskIsDrained(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 4, func(c *Config) { c.ScrubInterval = 0 })
	d := g.disks
	p := g.filled("a", d[:2]...)
	g.corrupt(d[1], 2)
	g.after(incidentWindow)
	g.corrupt(d[1], 2)
	g.drained(d[1], false)
	g.mentions("keeps corrupting", false)
	g.corrupt(d[1], 1)
	g.drained(d[1], true)
	says(t, g.status(), "disk "+d[1].Id, "keeps corrupting", "3 incidents", "automatically")

	g.drain(&metapb.DrainRequest{Disk: d[1].Id, Undo: true})
	g.corrupt(d[1], 2)
	g.drained(d[1], false)
	says(t, g.status(), "disk "+d[1].Id, "keeps corrupting", "its drain was cancelled")
	g.corrupt(d[1], 1)
	g.drained(d[1], true)

	g.corrupt(d[0], 3)
	g.drained(d[0], false)
	says(t, g.status(), "disk "+d[0].Id, "keeps corrupting", "draining for the same reason")
	if _, err := p.replace(0); err != nil {
		t.Fatal(err)
	}
	g.after(time.Second)
	g.drained(d[0], true)
}

func TestCorruptingDiskNeedsATarget(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 2)
	d := g.disks[1]
	p := g.filled("a", g.disks...)
	stays := func() {
		t.Helper()
		g.after(time.Second)
		g.drained(d, false)
		says(t, g.status(), "disk "+d.Id, "keeps corrupting", "no other disk can take its data")
	}
	used := &metapb.DiskContent{DiskId: d.Id, Used: map[string]int64{p.fence.VolumeId: 10 * gib}}
	if _, err := g.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n2", Contents: []*metapb.DiskContent{used}}); err != nil {
		t.Fatal(err)
	}
	g.corrupt(d, 3)
	stays()
	spare := disk(3, 4*gib)
	g.disks = append(g.disks, spare)
	stays()
	spare.Capacity, spare.Available = 100*gib, 100*gib
	g.after(time.Second)
	g.drained(d, true)
}

// A new leader does not take a disk whose usage it has not heard for an empty one.
func TestDrainWaitsForUsage(t *testing.T) {
	t.Parallel()
	g := newGuarded(t, 3)
	d := g.disks[0]
	g.corrupt(d, DefaultCorruptionLimit-1)
	g.restart()
	g.beat(g.disks...)
	g.after(10 * time.Minute)
	in := &metapb.ReportDisksRequest{Node: "n1", Disks: []*metapb.Disk{d}, Errors: map[string]*metapb.DiskErrors{d.Id: {CorruptBlocks: 9}}}
	if _, err := g.ReportDisks(t.Context(), in); err != nil {
		t.Fatal(err)
	}
	g.after(time.Second)
	g.drained(d, false)
	g.reportErrors(d, in.Errors[d.Id])
	g.after(time.Second)
	g.drained(d, true)
}
