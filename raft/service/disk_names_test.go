package service

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func TestDisksAreNamed(t *testing.T) {
	w := newWorld(t)
	a, b := disk(1, 1<<40), disk(2, 1<<40)
	w.register("n1", a, b)
	v := w.service.machine.View()
	ids := strings.NewReplacer("$A", a.Id, "$B", b.Id, "$UNKNOWN", disk(3, 0).Id)
	for text, want := range map[string]string{
		"Disk $A is full.":                          "Disk n1:/disk1 (d0010000) is full.",
		"on disks $A, $B: gone":                     "on disks n1:/disk1 (d0010000), n1:/disk2 (d0020000): gone",
		`disk $A at "/o\"ld" of node "n0" is "new"`: `disk n0:/o"ld (d0010000) is "new"`,
		`disk $A of node "" left`:                   "disk n1:/disk1 (d0010000) left",
		"run `gabion disk drain $A`":                "run `gabion disk drain $A`",
		"disk $UNKNOWN":                             "disk $UNKNOWN",
	} {
		if got := nameDisks(v, ids.Replace(text)); got != ids.Replace(want) {
			t.Errorf("%s became %s, want %s", text, got, want)
		}
	}

	stored := &metapb.Event{DiskId: a.Id, Message: "read error"}
	if e := nameDisksInEvent(v, stored); e.Message != "disk n1:/disk1 (d0010000): read error" || e.DiskId != a.Id || stored.Message != "read error" {
		t.Errorf("event %v is shown as %v", stored, e)
	}

	err := metapb.FromStatus(nameDisksInStatus(v, metapb.ToStatus(fmt.Errorf("%w: disk %s", block.ErrNoSpace, a.Id))))
	if !errors.Is(err, block.ErrNoSpace) || !strings.HasSuffix(err.Error(), "disk n1:/disk1 (d0010000)") {
		t.Errorf("the error is %v", err)
	}
}
