package primary

import (
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// TestConformance covers a flush volume on a disk that completes all I/O inline, and a
// write-through volume on a disk that completes none inline.
func TestConformance(t *testing.T) {
	for _, slow := range []bool{false, true} {
		t.Run(fmt.Sprintf("slow=%v", slow), func(t *testing.T) {
			nbdtest.Conformance(t, func(t *testing.T, s block.Stream) block.Device {
				r := newRig(t, func(m *core.Map) { m.Volume.WriteThrough = slow })
				r.disk.slow = slow
				d, err := r.m.Open(t.Context(), r.name("/1/1"), s)
				testkit.Check(t, err)
				return d
			})
		})
	}
}
