package storagenode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/rawdisk"
)

// findSuccessor returns the device or directory that can replace the request's old disk. An empty
// path means that disk's place. It changes nothing.
func (s *diskSet) findSuccessor(ctx context.Context, path string, in *metapb.ChangeDiskRequest) (string, error) {
	id, err := block.ParseUUID(in.GetOldDisk())
	if err != nil {
		return "", err
	}
	old := s.machine.View().Disk(block.DiskID{UUID: id})
	if old == nil {
		return "", fmt.Errorf("%w: this server has not learned of disk %s yet", block.ErrUnavailable, id)
	}
	var found string
	if !wait.For(ctx, func() { found, err = s.inspectSuccessor(ctx, old, path, in.GetOverwrite()) }) { // the disk may hang
		return "", ctx.Err()
	}
	if errors.Is(err, rawdisk.ErrVacant) {
		reason := strings.TrimPrefix(err.Error(), rawdisk.ErrVacant.Error()+": ")
		err = metapb.WithDetail(fmt.Errorf("%w: %s", block.ErrPrecondition, reason), detail.Vacant, reason)
	}
	return found, err
}

func (s *diskSet) inspectSuccessor(ctx context.Context, old *metapb.Disk, path, overwrite string) (string, error) {
	at := old.GetLocation()
	if at.GetManaged() && path == old.GetPath() {
		path = ""
	}
	if path == "" && !at.GetManaged() || path != "" && !rawdisk.IsDevice(path) {
		dir := cmp.Or(path, old.GetPath())
		return dir, s.checkDirectory(old, dir, path != "")
	}
	var inService []string
	for _, r := range s.store.Reports() {
		inService = append(inService, filepath.Base(r.Path))
	}
	reply, err := s.askKeeper(ctx, rawdisk.Request{
		Operation: rawdisk.Check, Device: path, Overwrite: overwrite, InService: inService,
		Directory: filepath.Base(old.GetPath()), Old: rawdisk.Hardware{Device: at.GetDevice(), Alias: at.GetAlias()},
	})
	return reply.Path, err
}

// checkDirectory returns ErrVacant until a directory can replace a disk. Unless the operator has
// named it, a bare mount point never can: it is empty between the unmount and the next mount.
func (s *diskSet) checkDirectory(old *metapb.Disk, dir string, named bool) error {
	stillOld := fmt.Errorf("%w: %s is still the old disk", rawdisk.ErrVacant, dir)
	disks := s.store.Reports()
	for _, r := range disks {
		if r.Path == dir && r.Online && r.ID.String() == old.GetId() {
			return stillOld
		}
		if r.Path == dir && dir != old.GetPath() && !old.GetRemoved() { // a swap adds its new disk after the removal
			return rawdisk.AnotherDisk(dir)
		}
	}
	if err := s.checkNewPath(dir, disks); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	before, _ := deviceOf(dir)
	id, blank, err := InspectDisk(dir)
	switch {
	case err != nil:
		return fmt.Errorf("%w: %v", rawdisk.ErrVacant, err)
	case id.Disk.String() == old.GetId() || !onDevice(dir, before):
		return stillOld
	case !blank && id.Cluster != s.identity.cluster:
		return fmt.Errorf("%w: %s belongs to cluster %s: use another disk. %s", block.ErrPrecondition, dir, id.Cluster, EraseAdvice(dir))
	case !blank || !onDevice(dir+"/..", before):
		return nil
	case s.RequireMounts,
		dir == old.GetPath() && fileSystemID(s.Node, before) != old.GetFileSystem() && (!named || s.isSystemDevice(before)):
		return fmt.Errorf("%w: %s is not a mount point", rawdisk.ErrVacant, dir)
	}
	return nil
}
