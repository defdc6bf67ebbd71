package primary

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Backup is the backup of a live restore; see RESTORES.md. It is safe for concurrent use.
type Backup interface {
	// Fetch reads a range. Unless a request waits for the range, Fetch fails while the disks lack room.
	Fetch(ctx context.Context, r block.Range, urgent bool) (block.Piece, error)
	// Windows returns how many pieces may be under way now. It does not block.
	Windows() (background, urgent int)
}

// followRestore keeps the volume's backup open while the volume lacks data; mu is held.
func (v *volume) followRestore() {
	switch restoring := v.core.Restoring(); {
	case restoring && v.backup == nil:
		var ctx context.Context
		ctx, v.closeBackup = context.WithCancel(v.ctx)
		v.backup = v.m.cfg.OpenBackup(ctx, v.id)
		fallthrough
	case restoring:
		v.core.SetRestoreWindows(v.backup.Windows())
	case v.backup != nil:
		v.closeBackup()
		v.backup = nil // it refers to a large cache
	}
}

func (v *volume) fetch(a core.Fetch) {
	v.mu.Lock()
	from := v.backup
	v.mu.Unlock()
	if from == nil { // the restore has ended meanwhile
		return
	}
	piece, err := from.Fetch(v.ctx, a.Range, a.Urgent)
	v.event(func(c *core.Core) {
		v.followRestore() // the piece may have used up the rate
		c.Fetched(a, piece, err)
	})
}

func (v *volume) reportRestore(a core.ReportRestore) {
	_, err := queued(v.ctx, v.m.commands, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, v.m.cfg.Metadata.ReportRestore(ctx, v.id, v.core.Generation(), a)
	})
	v.event(func(c *core.Core) { c.RestoreReported(a, err) })
}
