package web

import (
	"os"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// The view follows the jobs, and vouches for no backup that it cannot list.
func testBackupsStayCurrent(t *testing.T, s *site, b *browser) {
	const finished = "#catalog .badge.good"
	s.fill(t, s.createVolume(t, "inbox", "mail", "inbox"), "worker-2", mib)
	for _, target := range []string{"default", "spare"} {
		s.cli(t, "backup", "create", "inbox", "--target", target)
	}
	open := func(flags ...string) (*ui, *tab) {
		u := s.runUI(t, s.ui.credentials, "127.0.0.1:0", flags...)
		p := b.open(t, s, u, "#/backups?q=mail/inbox")
		p.await("#catalog-age", "Listed", "s ago")
		return u, p
	}

	list := b.open(t, s, s.ui, "#/volumes?q=mail/inbox")
	list.await("#volumes tbody time") // of a backup that no schedule has made

	u, p := open("--target", "default")
	p.awaitCount(finished, 1)
	s.cli(t, "volume", "set", "inbox", "--backup-schedule", "1s")
	defer s.cli(t, "volume", "set", "inbox", "--backup-schedule", "none")
	p.await("#catalog tr:nth-child(2) .badge.good")
	p.expectFailedRequests()
	u.stop(t)
	p.await("#catalog [data-backup]", "mail/inbox", "Unknown")
	p.awaitCount(finished, 0)

	for _, target := range []string{"spare", s.path("spare")} {
		_, p = open("--target", target)
		p.await(finished)
		testkit.Check(t, os.Rename(s.path("spare"), s.path("away")))
		p.await("#view-backups .problem", "Cannot read the backups")
		p.awaitCount(finished, 0)
		p.inspect("failed")
		testkit.Check(t, os.Rename(s.path("away"), s.path("spare")))
	}
}

func testHungTarget(t *testing.T, s *site, b *browser) {
	s.fill(t, s.createVolume(t, "photos", "album", "photos"), "worker-2", mib)
	s.cli(t, "snapshot", "create", "photos", "holiday")
	id := s.backUp(t, "holiday")
	s.cli(t, "backup", "policy", "set", "--namespace", "empty", "--schedule", "6h", "--target", "hung")
	defer s.cli(t, "backup", "policy", "delete", "--namespace", "empty")
	p := b.open(t, s, s.runUI(t, s.ui.credentials, "127.0.0.1:0"), "#/volumes?volume="+s.id(t, "photos"))
	p.await("#backup-list", id, "Listing target hung…")
	p.inspect("waiting")
}
