package plugin

import (
	"errors"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The first process to claim a machine fixes its node name.
func TestClaimNode(t *testing.T) {
	dir := t.TempDir()
	if name, err := RecordedNode(dir); name != "" || err != nil {
		t.Errorf("%q, %v", name, err)
	}
	for range 2 {
		testkit.Check(t, claimNode(dir, "n1"))
	}
	if err := claimNode(dir, "n2"); !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), "--node n1") {
		t.Errorf("got %v", err)
	}
	if name, err := ConsumerName(dir, ""); name != "n1" || err != nil {
		t.Errorf("%q, %v", name, err)
	}
	if name, err := ConsumerName(dir, "n3"); name != "n3" || err != nil {
		t.Errorf("%q, %v", name, err)
	}
	d := &Devices{State: dir}
	if watched, err := d.Watched(false); watched || err != nil {
		t.Errorf("%v, %v", watched, err)
	}
	watcher := &Devices{State: dir}
	if _, err := watcher.Watched(true); err != nil {
		t.Fatal(err)
	}
	if watched, err := d.Watched(false); !watched || err != nil {
		t.Errorf("%v, %v", watched, err)
	}
	_ = watcher.watch.Close()
	if watched, err := d.Watched(false); watched || err != nil {
		t.Errorf("%v, %v", watched, err)
	}
}
