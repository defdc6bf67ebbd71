package web

import (
	"fmt"
	"net/http"
	"strconv"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const healthy = "#verdict[data-state=healthy]"

func serverIn(state, node string) string {
	return fmt.Sprintf("#racks [data-server=%q][data-state=%s]", node, state)
}

// awaitNumber waits until an attribute of an element that a selector matches is in (low, high).
func (p *tab) awaitNumber(selector, attribute string, low, high float64) {
	p.t.Helper()
	testkit.Succeeds(p.t, timeout, func() error {
		values := p.attributes(selector, attribute)
		for _, value := range values {
			if n, err := strconv.ParseFloat(value, 64); err == nil && low < n && n < high {
				return nil
			}
		}
		return fmt.Errorf("%s of %s is %q, want between %v and %v", attribute, selector, values, low, high)
	})
}

func testTopology(t *testing.T, s *site, b *browser) {
	p := b.open(t, s, s.ui, "")
	p.await(healthy)
	p.awaitCount("#racks [data-rack]", 3)
	p.awaitCount("#racks [data-disk]", 6)
	disks, err := s.api.ListDisks(t.Context(), new(metapb.ListDisksRequest))
	testkit.Check(t, err)
	for _, server := range s.Servers {
		box := fmt.Sprintf("[data-rack=%q] [data-server=%q][data-state=up]", server.Rack, server.Node)
		p.await(box, server.Node)
		for _, d := range disks.GetDisks() {
			if d.GetNode() == server.Node {
				p.await(fmt.Sprintf("%s [data-disk=%q][data-state=online] [role=meter]", box, d.GetId()))
				p.await(fmt.Sprintf("%s [data-disk=%q]", box, d.GetId()), "robe ") // "Probe" if the disk is idle
			}
		}
	}

	db := s.volume(t, "db")
	for _, m := range db.GetReplicas() { // 96 MiB of about 2 GiB, and the file system's own data
		p.awaitNumber(fmt.Sprintf("[data-disk=%q] [role=meter]", m.GetDiskId()), "aria-valuenow", 5, 20)
	}
	p.show("volumes")
	p.await(volumeRow(db.GetVolume().GetId())+"[data-health=healthy]", "db", "1GiB", "worker-1", "shop/data-postgres-0", db.GetGrant().GetNode())
	p.showVolume(db.GetVolume().GetId())
	p.awaitCount("#replicas [data-replica]", 3)
	for i, m := range db.GetReplicas() {
		row := fmt.Sprintf("#replicas [data-replica=%q]", m.GetDiskId())
		p.await(row, db.GetPlaces()[i].GetNode())
		p.await(row+" td:nth-last-child(3)", "s") // the probe's latency, although the volume is idle
	}
}

// One tab follows a server from its death through its resync to health.
func testOutage(t *testing.T, s *site, b *browser) {
	victim, id := s.Servers[2], s.id(t, "db")
	s.createVolume(t, "unplaced", "shop", "unplaced")
	p := b.open(t, s, s.ui, "")
	p.await(healthy)

	s.AwaitVoters(t)
	victim.Kill()
	dead := victim.PID()
	t.Cleanup(func() { // if this test fails early, the others still need the server
		if victim.PID() == dead {
			testkit.Check(t, victim.Launch())
		}
	})
	// A write makes the primary mark the replica out, long before the heartbeats time out.
	call[bool](p, `s => {
		new MutationObserver(() => window.resynced ||= !!document.querySelector(s)).observe(document.body, {subtree: true, childList: true});
		return true;
	}`, "[data-server][data-state=resyncing], #causes [data-kind=Resync]")
	s.fill(t, "db", "worker-1", mib)
	p.await(serverIn("down", victim.Node))
	p.await("#causes li:first-child[data-kind=NodeDown]", victim.Node, "shop/data-postgres-0")
	if call[bool](p, `() => window.resynced === true`) {
		t.Error("the page showed a resync of the dead server")
	}
	p.awaitCount(serverIn("down", victim.Node)+" [data-disk][data-state=unreachable]", 2)
	p.awaitCount("#racks [data-server][data-state=up]", 2)
	p.awaitCount(healthy, 0)
	s.fill(t, "db", "worker-1", dbBytes)
	p.inspect("down")
	p.click("#causes li[data-kind=NodeDown] [data-key=Affects] a")
	p.await("#volumes-on", "node "+victim.Node)
	p.await(volumeRow(id))
	p.awaitCount(volumeRow(s.id(t, "unplaced")), 0)
	p.click("#volumes-on a")
	p.await(volumeRow(s.id(t, "unplaced")))
	p.search("#search", victim.Node)
	p.awaitCount(volumeRow(s.id(t, "unplaced")), 0)
	p.click("#health-filter [data-health=degraded]")
	p.await(volumeRow(id) + "[data-health=degraded]")
	p.inspect("degraded")

	release := s.slowCopies(t)
	testkit.Check(t, victim.Start(t.Context()))
	p.click("#health-filter [data-health=resyncing]")
	p.await(volumeRow(id) + "[data-health=resyncing]")
	p.show("overview")
	p.await(serverIn("resyncing", victim.Node))
	p.await("#activity li[data-kind=resync]:has([role=progressbar])", victim.Node)
	p.await("#causes li[data-kind=Resync]", victim.Node)
	p.awaitCount(healthy, 0)
	p.inspect("resync")

	release()
	p.await(healthy)
	p.await(serverIn("up", victim.Node))
	p.awaitCount("#causes li[data-kind], #activity li[data-kind]", 0)
	p.show("events")
	p.await("#events li[data-type=NodeDown]", victim.Node)
	p.inspect("events")
	p.search("#event-search", "NodeDown")
	p.awaitCount("#events li[data-type]:not([data-type=NodeDown])", 0)
	p.await("#events li[data-type=NodeDown]", victim.Node)
}

func testDrain(t *testing.T, s *site, b *browser) {
	id := s.volume(t, "db").GetReplicas()[0].GetDiskId()
	disk := fmt.Sprintf("#racks [data-disk=%q]", id)
	p := b.open(t, s, s.ui, "")
	p.await(disk + "[data-state=online]")

	release := s.slowCopies(t)
	s.cli(t, "disk", "drain", id)
	p.await(disk + "[data-state=draining]")
	p.await("#activity li[data-kind=drain]:has([role=progressbar])", "db")
	p.inspect("draining")

	release()
	p.await(disk + "[data-state=drained]")
	p.awaitCount("#activity li[data-kind=drain]", 0)
	s.cli(t, "disk", "drain", id, "--undo")
	p.await(disk + "[data-state=online]")
	p.await(healthy)
}

func (s *site) faults(t *testing.T, server int, method, body string) {
	t.Helper()
	status, answer, err := s.Servers[server].HTTP(t.Context(), method, "/faults", body)
	if err != nil || status/100 != 2 {
		t.Fatalf("%s /faults: %d %s %v", method, status, answer, err)
	}
}

// Only a leader knows which servers are up.
func testNoQuorum(t *testing.T, s *site, b *browser) {
	p := b.open(t, s, s.ui, "")
	p.awaitCount("#racks [data-key=role]", 1)
	id := s.id(t, "db")
	p.show("volumes")
	p.await(volumeRow(id), "Healthy")
	func() {
		for i := range s.Servers {
			s.faults(t, i, http.MethodPost, `{"point":"metadata.read","error":"unavailable"}`)
			defer s.faults(t, i, http.MethodDelete, "")
		}
		p.await("#view-volumes .problem", "no leader", "This data is from")
		p.await(volumeRow(id)+"[data-health=unknown]", "?/3")
		p.await("#health-filter [data-health=blocked]", "?")
		p.inspect("old-volumes")
		p.show("overview")
		p.await("#figures [data-key=Servers]", "Unknown")
		p.await("#figures [data-key=Metadata]", "No leader")
		p.awaitCount("#racks.stale .server[data-state=unknown]", len(s.Servers))
		p.awaitCount("#racks [data-key=role]", 0)
		p.inspect("no-quorum")
	}()
	p.await(healthy)
	p.awaitCount("#racks .server[data-state=up]", len(s.Servers))
}

func testScrub(t *testing.T, s *site, b *browser) {
	id := s.id(t, "db")
	p := b.open(t, s, s.ui, "")
	s.faults(t, 0, http.MethodPost, fmt.Sprintf(`{"point":"disk.read","match":%q,"delay":"300ms"}`, id))
	s.cli(t, "volume", "scrub", "db", "--no-wait")
	func() {
		defer s.faults(t, 0, http.MethodDelete, "")
		p.await("#activity li[data-kind=scrub]", "db")
		p.awaitNumber("#activity li[data-kind=scrub] [role=progressbar]", "aria-valuenow", 0, 100)
		p.inspect("running")
	}()
	p.awaitCount("#activity li[data-kind=scrub]", 0)
	p.show("volumes")
	p.showVolume(id)
	p.await("#scrub", "96MiB checked")
}

// A page that gets no answers must not go on saying that all is well.
func testStaleData(t *testing.T, s *site, b *browser) {
	u := s.startUI(t, "read-only:stale")
	p := b.open(t, s, u, "")
	p.await(healthy)

	p.expectFailedRequests()
	u.stop(t)
	p.await("#verdict[data-state=stale]")
	p.await("#stale")
	p.inspect("stale")

	// A restart changes the secret, so the old tab stays stale and says what to do.
	restarted := s.runUI(t, u.credentials, u.address())
	p.await("#stale", "open the whole address")
	p = b.open(t, s, restarted, "")
	p.await(healthy)
	p.awaitCount("#stale, p.problem", 0)
}
