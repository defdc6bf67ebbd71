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
	for _, m := range old.GetReplicas() {
		p.await(fmt.Sprintf("[data-disk=%q]", m.GetDiskId()), "MiB live", "0B reserved", "100MiB reclaimable", "GiB free")
	}
	inspect("overview")

	p.click(`#figures a[href="#/deleted"]`)
	row := fmt.Sprintf("[data-deleted=%q]", old.GetVolume().GetId())
	p.await(row, name, "<i class=injected>/cart", "300MiB")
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
}
