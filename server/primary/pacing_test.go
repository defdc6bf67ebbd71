package primary

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/server/block"
)

func TestDisksAreBusyWhileClientsUseThem(t *testing.T) {
	r := newRig(t, nil)
	c := r.open("/1/1")
	eventually(t, "writes make the disk busy", func() bool {
		for range busyRequests {
			c.must(c.write(0, block4k(1)))
		}
		return slices.Equal(r.m.BusyDisks(), []block.DiskID{r.disk.disk})
	})
	eventually(t, "the disk is idle again", func() bool { return len(r.m.BusyDisks()) == 0 })
}
