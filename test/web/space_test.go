package web

import (
	"fmt"
	"strings"
	"testing"
)

func testSpaceAndDeletedVolumes(t *testing.T, s *site, b *browser) {
	const name = `<b class=injected>old</b>`
	s.fill(t, s.createVolume(t, name, "<i class=injected>", "cart"), "worker-2", 100*mib)
	old := s.volume(t, name)
	s.cli(t, "detach", name, "--node", "worker-2")
	s.cli(t, "volume", "delete", name)
	s.cli(t, "volume", "create", "unwritten", "--size", "1GiB", "--preallocate")
	t.Cleanup(func() {
		for _, volume := range []string{name, "unwritten"} {
			s.cli(t, "volume", "delete", volume, "--if-exists")
			s.cli(t, "volume", "purge", volume)
		}
	})
	p := b.open(t, s, s.ui, "")
	inspect := func(state string) {
		p.resize(420, 1800)
		p.inspect("narrow-" + state)
		p.resize(1360, 900)
		p.inspect(state)
	}

	p.await("#figures .kinds", "iB live", "3GiB reserved", "MiB reclaimable", "GiB free")
	p.awaitCount("#figures [role=meter] > span", 3)
	p.await("#figures [data-key=Space] b", "GiB") // the volumes use less than 1 GiB
	p.awaitNumber("#figures [role=meter]", "aria-valuenow", 25, 50)
	for _, m := range old.GetReplicas() {
		p.await(fmt.Sprintf("[data-disk=%q]", m.GetDiskId()), "MiB live", "0B reserved", "100MiB reclaimable", "GiB free")
	}
	inspect("overview")

	p.click(`#figures a[href="#/deleted"]`)
	row := fmt.Sprintf("[data-deleted=%q]", old.GetVolume().GetId())
	p.await(row, name, "<i class=injected>/cart", "1GiB", "300MiB", "24 h left")
	p.await("#retention", "for 24 h")
	off := call[string](p, `async () => {
		(await import("./deleted.js")).drawRetention(0);
		return document.querySelector("#retention").innerText;
	}`)
	if !strings.Contains(off, "--delete-retention is 0") {
		t.Errorf("without retention, the view says %q", off)
	}
	p.awaitCount(row+" time", 2)
	p.awaitCount(".injected", 0)
	inspect("deleted")
	p.search("#deleted-search", "orders")
	p.await("#deleted", "No deleted volume matches")
	p.search("#deleted-search", "cart")
	p.await(row)

	s.cli(t, strings.Fields(p.texts(row + " code")[0])[1:]...)
	p.awaitCount(row, 0)
	p.show("volumes")
	p.await(volumeRow(old.GetVolume().GetId()), name)

	// The command also works once another volume has the name.
	s.cli(t, "volume", "delete", name)
	s.createVolume(t, name, "shop", "successor")
	p.show("deleted")
	p.await(row+" code", "--name")
	p.checkFlagsStayWhole(row + " .note:has(code)")
	inspect("renamed")
	command := strings.Fields(p.texts(row + " code")[0])
	s.cli(t, command[1:]...)
	p.awaitCount(row, 0)
	s.cli(t, "volume", "delete", command[len(command)-1])
	s.cli(t, "volume", "purge", command[len(command)-1])
}
