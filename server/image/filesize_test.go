package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// limitedFile fails with err when it is truncated to more than limit bytes.
type limitedFile struct {
	vfs.File
	limit int64
	err   error
}

func (f limitedFile) Truncate(size int64) error {
	if size > f.limit {
		return f.err
	}
	return nil
}

func TestMaxFileSize(t *testing.T) {
	for _, c := range []struct {
		limit int64
		err   error
		want  int64
	}{
		{1 << 62, block.ErrTooLarge, block.MaxVolumeSize},
		{block.MaxVolumeSize - 1, block.ErrTooLarge, block.MaxVolumeSize - 4096},
		{16<<40 - 4096, block.ErrTooLarge, 16<<40 - 4096},
		{4<<40 - 1024, block.ErrTooLarge, 4<<40 - 4096},
		{4096, block.ErrTooLarge, 4096},
		{1 << 30, block.ErrNoSpace, 0},
	} {
		if got := maxFileSize(limitedFile{limit: c.limit, err: c.err}); got != c.want {
			t.Errorf("%v above %d: got %d, want %d", c.err, c.limit, got, c.want)
		}
	}
}
