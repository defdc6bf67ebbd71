package sim

import (
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// sickness is a fault of a disk that still opens. It lasts until the disk is given the zero value.
type sickness struct {
	refuses  bool  // to create images
	from, to int64 // this range of its files cannot be read or written
	file     string
}

func (s sickness) meet(op vfstest.Op) error {
	switch {
	case s.refuses && op.Kind == "mkdir":
		return fmt.Errorf("%w: %w", block.ErrIO, fs.ErrPermission)
	case op.Name == s.file && slices.Contains([]string{"read", "write"}, op.Kind) && op.Offset < s.to && s.from < op.Offset+op.Length:
		return fmt.Errorf("%w: dead sectors", block.ErrIO)
	}
	return nil
}

// keepRebuilding runs the production rebuild clocks with a --rebuild-after.
func (s *sim) keepRebuilding(after time.Duration) {
	if s.control.rebuilds = true; !s.control.down {
		if cmd := s.control.leader.loops.Rebuilds(after); cmd != nil {
			s.control.apply("mark lost", cmd)
		}
	}
	s.after(3*time.Second, func() { s.keepRebuilding(after) })
}
