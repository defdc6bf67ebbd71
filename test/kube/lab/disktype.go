package lab

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// DiskType is the type that TypeDisks assigns.
const DiskType = "gp3"

// TypeDisks gives every disk a type that does not depend on the machine. Volumes without a type,
// such as those of concurrent tests, are not affected.
func (l *Lab) TypeDisks(ctx context.Context) error {
	disks, err := l.API.ListDisks(ctx, &metapb.ListDisksRequest{})
	if err != nil {
		return err
	}
	for _, d := range disks.GetDisks() {
		if _, err := l.API.SetDisk(ctx, &metapb.SetDiskRequest{Disk: d.GetId(), Type: DiskType}); err != nil {
			return err
		}
	}
	return nil
}
