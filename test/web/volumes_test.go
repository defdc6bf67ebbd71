package web

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const volumeNames = "#volumes a.name"

// awaitPlots waits until the three plots with an id prefix show reads and writes: a current value,
// and a line through several points.
func (p *tab) awaitPlots(prefix string) {
	p.t.Helper()
	for _, plot := range []string{"iops", "throughput", "latency"} {
		for _, series := range []string{"reads", "writes"} {
			p.awaitNumber(fmt.Sprintf("%s-%s [data-now=%s]", prefix, plot, series), "data-value", 0, math.MaxFloat64)
			line := fmt.Sprintf("%s-%s svg path[data-series=%s]", prefix, plot, series)
			testkit.Succeeds(p.t, timeout, func() error {
				if call[float64](p, `s => document.querySelector(s)?.getBBox().width ?? 0`, line) == 0 {
					return fmt.Errorf("%s draws no line", line)
				}
				return nil
			})
		}
	}
}

func testPlots(t *testing.T, s *site, b *browser) {
	id := s.id(t, "db")
	stop := light.run(t, s.connect(t, "db", "worker-1"))
	p := b.open(t, s, s.ui, "")
	p.awaitPlots("#plot")
	p.inspect("cluster")
	// A click could miss, because a note about silent servers above the list comes and goes.
	link := fmt.Sprintf("#busiest tr[data-volume=%q] a", id)
	testkit.Succeeds(t, timeout, func() error {
		if !call[bool](p, `s => { const a = document.querySelector(s); a?.click(); return !!a; }`, link) {
			return fmt.Errorf("there is no %s", link)
		}
		return nil
	})
	p.awaitPlots("#volume")
	p.awaitNumber("#volume-latency [data-now=flushes]", "data-value", 0, math.MaxFloat64)
	for _, m := range s.volume(t, "db").GetReplicas() { // the primary's figure, then the disk's
		p.await(fmt.Sprintf("#replicas [data-replica=%q] td:last-child", m.GetDiskId()), "s", "disk ")
	}
	p.inspect("volume")
	p.closeVolume()

	stop()
	p.awaitCount("#busiest tr[data-volume]", 0)
	p.awaitNumber("#plot-iops [data-now=writes]", "data-value", -1, 1)
}

func testSnapshotsAndBackups(t *testing.T, s *site, b *browser) {
	s.fill(t, s.createVolume(t, "ledger", "billing", "ledger"), "worker-2", mib)
	s.cli(t, "snapshot", "create", "ledger", "before-migration")
	manual := s.backUp(t, "before-migration")
	// Fault injection permits intervals of seconds.
	s.cli(t, "volume", "set", "ledger", "--backup-schedule", "1s")
	var scheduled string
	testkit.Succeeds(t, timeout, func() error {
		if scheduled = s.volume(t, "ledger").GetVolume().GetSchedules().GetBackup().GetLast().GetBackupId(); scheduled == "" {
			return errors.New("no scheduled backup has succeeded")
		}
		return nil
	})
	s.cli(t, "volume", "set", "ledger", "--backup-schedule", "30 2 * * *")

	p := b.open(t, s, s.ui, "#/volumes?volume="+s.id(t, "ledger")) // as from a bookmark
	p.await(fmt.Sprintf("#snapshots [data-snapshot=%q]", s.id(t, "before-migration")), "before-migration")
	p.await("#backups", "30 2 * * *")
	p.await(fmt.Sprintf("#backups [data-backup=%q]", manual))
	p.await(fmt.Sprintf("#backups [data-backup=%q]", scheduled))
	p.inspect("details")

	s.cli(t, "standby", "create", "ledger-copy", "--source", "billing/ledger", "--target", "default")
	p = b.open(t, s, s.runUI(t, s.ui.credentials, "127.0.0.1:0"), "#/volumes?volume="+s.id(t, "ledger")) // without --target
	p.await(fmt.Sprintf("#backups [data-backup=%q]", scheduled))
	for _, flags := range [][]string{nil, {"--target", "default"}, {"--target", "cluster://default"}} {
		p = b.open(t, s, s.runUI(t, s.ui.credentials, "127.0.0.1:0", flags...), "#/backups?q=billing/ledger")
		p.await(fmt.Sprintf("#catalog [data-backup=%q]", manual), "billing/ledger", "Finished")
		p.await("#targets [aria-pressed=true]", "default")
	}
	p.inspect("backups")
	if _, err := s.Servers[0].CLI(t.Context(), "ui", "--listen", "127.0.0.1:0", "--target", "ofsite"); !containsAll(fmt.Sprint(err), []string{"ofsite", "default"}) {
		t.Errorf("an unknown target: %v", err)
	}
	p = b.open(t, s, s.ui, "#/volumes?volume="+s.id(t, "ledger-copy"))
	p.await("#volume-facts", "Following", "of ledger")
	p.await(fmt.Sprintf("#volumes [data-volume=%q]", s.id(t, "ledger-copy")), "standby: following")
	p.inspect("standby")
	s.cli(t, "volume", "delete", "ledger-copy")
}

func testGroupsAndShares(t *testing.T, s *site, b *browser) {
	data, log := s.createVolume(t, "v1", "wiki", "pages"), s.createVolume(t, "v2", "wiki", "journal")
	s.cli(t, "volume", "set", data, "--schedule-group", "together")
	s.cli(t, "snapshot", "group", "create", "before-upgrade", data, log)
	members, err := s.api.ListVolumes(t.Context(), &metapb.ListVolumesRequest{Snapshots: true, SourceId: s.id(t, data)})
	testkit.Check(t, err)
	s.backUp(t, members.GetVolumes()[0].GetName())
	p := b.open(t, s, s.runUI(t, s.ui.credentials, "127.0.0.1:0"), "#/volumes?volume="+s.id(t, data))
	p.await("#backups [data-backup]", "before-upgrade (may be partial")
	p.click("#backups [data-backup] a")
	p.await("#catalog [data-backup]", "before-upgrade (partial)")

	p = b.open(t, s, s.ui, "#/groups?q=wiki/pages")
	p.await("#groups [data-group]", "before-upgrade", "Whole", "wiki/pages, wiki/journal")
	p.inspect("groups")
	p.click("#groups a.name")
	p.await("#volume-facts", "Group snapshot", "before-upgrade")
	p.closeVolume()

	p.show("events")
	p.search("#event-search", "wiki/journal")
	p.await("#events li", "wiki/journal", log)
	p.inspect("events")

	s.cli(t, "attach", log, "--node", "worker-3", "--shared", "--nbd-credentials", "none")
	_, err = s.api.RegisterConsumer(t.Context(), &metapb.Consumer{Name: "worker-4", Rack: "rack-a"})
	testkit.Check(t, err)
	_, err = s.api.ShareVolume(t.Context(), &metapb.ShareVolumeRequest{VolumeId: s.id(t, data), Node: "worker-4", ReadOnly: true})
	testkit.Check(t, err)
	defer s.cli(t, "detach", data, "--node", "worker-4")
	p.show("volumes")
	p.await(volumeRow(s.id(t, log)), "shared")
	p.search("#search", "together")
	p.awaitCount(volumeNames, 1)
	p.await(volumeRow(s.id(t, data)), "shared: NFS")
	p.showVolume(s.id(t, data))
	p.await("#volume-facts", "With NFS", "Read-only on worker-4", "together")
	p.await("#snapshots", "Group before-upgrade")
	p.inspect("share")
}

// backUp backs a snapshot up, and returns the backup's id.
func (s *site) backUp(t *testing.T, snapshot string) string {
	t.Helper()
	out := s.cli(t, append([]string{"backup", "create", snapshot, "--init"}, s.targetFlags()...)...)
	id := regexp.MustCompile(`\b[0-9a-f]{8}-[0-9a-f]{16}\b`).FindString(out)
	if id == "" {
		t.Fatalf("no backup id in %q", out)
	}
	return id
}

// The page stays small however many volumes there are, and reaches each of them. The audit bounds
// the size of the responses.
func testTenThousandVolumes(t *testing.T, s *site, b *browser) {
	const volumes, perPage, maxElements = 10_000, 50, 3000
	name := func(i int) string { return fmt.Sprintf("pvc-%05d", i) }
	claim := func(i int) string { return fmt.Sprintf("claim-%05d", volumes-i) }
	var creators errgroup.Group
	creators.SetLimit(128)
	for i := range volumes {
		creators.Go(func() error {
			_, err := s.api.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{
				Name: name(i), Size: int64(1+i) * mib, Claim: &metapb.Claim{Namespace: "fleet", Name: claim(i)},
			})
			return err
		})
	}
	testkit.Check(t, creators.Wait())

	p := b.open(t, s, s.ui, "#/volumes")
	// awaitRows waits for a page of the list that starts with one volume and goes up or down.
	awaitRows := func(first, step, rows int) {
		t.Helper()
		var want []string
		for i := range rows {
			want = append(want, "fleet/"+claim(first+i*step))
		}
		testkit.Succeeds(t, timeout, func() error {
			if got := p.texts(volumeNames); !slices.Equal(got, want) {
				return fmt.Errorf("the list has %q, want %q", got, want)
			}
			return nil
		})
	}
	p.search("#search", "pvc-")
	p.await("#volumes-pager .range", "1–50 of 10,000")
	awaitRows(volumes-1, -1, perPage)
	p.await(volumeRow(s.id(t, name(volumes-1))), name(volumes-1))
	p.inspect("list")
	call[bool](p, `() => { scrollTo(0, document.body.scrollHeight); return true; }`)
	p.click("#volumes-pager .next")
	awaitRows(volumes-1-perPage, -1, perPage)
	if y := call[float64](p, `() => scrollY`); y != 0 {
		t.Errorf("the next page is scrolled by %v pixels", y)
	}
	p.await("#volumes-pager .range", "51–100 of 10,000")
	p.click("#volumes-pager .previous")
	awaitRows(volumes-1, -1, perPage)

	p.search("#search", "pvc-0731")
	awaitRows(7319, -1, 10)
	p.search("#search", "fleet/claim-00001")
	awaitRows(volumes-1, 1, 1)
	p.showVolume(s.id(t, name(volumes-1)))
	p.closeVolume()
	p.search("#search", "no such volume")
	awaitRows(0, 0, 0)

	p.search("#search", "pvc-")
	awaitRows(volumes-1, -1, perPage)
	p.click("#volumes [data-sort=size]")
	awaitRows(0, 1, perPage)
	p.click("#volumes [data-sort=size]")
	awaitRows(volumes-1, -1, perPage)

	p.show("events")
	p.await("#events li[data-type]")
	p.show("overview")
	p.await(healthy)
	p.awaitCount("#racks [data-server]", 3)
	if n := call[int](p, `() => document.querySelectorAll("*").length`); n > maxElements {
		t.Errorf("the page has %d elements, want at most %d", n, maxElements)
	}
}
