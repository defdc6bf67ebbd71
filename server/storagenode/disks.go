package storagenode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/replica"
)

// diskSet is a server's disks, and the block devices below them.
type diskSet struct {
	*environment
	identity *identity
	control  *controlPlane

	store        *replica.Store
	releasing    sync.Mutex // held by releaseDisks
	localDevices localDevices
	devices      blockDevices
}

func (s *diskSet) closeDisks(context.Context) error { return s.store.Close() }

// changeDisk carries out one step of the leader's AddDisk, RemoveDisk or SwapDisk.
func (s *diskSet) changeDisk(ctx context.Context, in *metapb.ChangeDiskRequest) (block.DiskID, error) {
	if err := s.Readiness(); err != nil {
		return block.DiskID{}, err
	}
	if err := s.releaseDisks(ctx); err != nil { // also frees the path of a replaced disk
		return block.DiskID{}, err
	}
	switch c := in.GetChange().(type) {
	case *metapb.ChangeDiskRequest_CheckPath:
		_, err := s.findSuccessor(ctx, c.CheckPath, in)
		return block.DiskID{}, err
	case *metapb.ChangeDiskRequest_PreparePath:
		return s.openPath(ctx, c.PreparePath, in, s.store.Prepare)
	case *metapb.ChangeDiskRequest_AddPath:
		return s.openPath(ctx, c.AddPath, in, s.store.Add)
	case *metapb.ChangeDiskRequest_RemoveDisk:
		u, err := block.ParseUUID(c.RemoveDisk)
		id := block.DiskID{UUID: u}
		if err != nil {
			return id, err
		}
		return id, s.finishRemoval(ctx, id)
	}
	return block.DiskID{}, fmt.Errorf("%w: the request has no change, or one that this server does not support", block.ErrInvalid)
}

// opener is the store's Prepare or Add.
type opener func(directory string) (block.DiskID, error)

// openPath calls open if the path may become a disk. It abandons a disk that hangs.
func (s *diskSet) openPath(ctx context.Context, path string, in *metapb.ChangeDiskRequest, open opener) (_ block.DiskID, err error) {
	if in.GetOldDisk() != "" {
		if path, err = s.findSuccessor(ctx, path, in); err != nil {
			return block.DiskID{}, err
		}
	}
	if err := s.localDevices.exclude(); err != nil {
		return block.DiskID{}, err
	}
	var id block.DiskID
	var failure error
	if !wait.For(ctx, func() {
		defer s.localDevices.allow()
		if filepath.IsAbs(path) && rawdisk.IsDevice(path) {
			id, failure = s.openDevice(ctx, path, in, open)
		} else if failure = s.checkNewPath(path, s.store.Reports()); failure == nil {
			id, failure = open(path)
		}
	}) {
		return block.DiskID{}, ctx.Err()
	}
	return id, failure
}

// openDevice mounts a block device, and calls open with its mount point.
func (s *diskSet) openDevice(ctx context.Context, device string, in *metapb.ChangeDiskRequest, open opener) (block.DiskID, error) {
	s.devices.adding.RLock()
	defer s.devices.adding.RUnlock()
	defer func() { s.devices.addedAt.Store(new(time.Now())) }()
	point, err := s.mountDevice(ctx, device, in)
	if err != nil {
		return block.DiskID{}, err
	}
	if found, err := image.Probe(s.fs, point); err == nil && found.Cluster != s.identity.cluster { // mounted, it would fail the chart's next start
		return block.DiskID{}, errors.Join(fmt.Errorf("%w: %s belongs to cluster %s: use another device or, if its data is not needed, erase it with `wipefs --all %s`",
			block.ErrPrecondition, device, found.Cluster, text.ShellWord(device)), s.unmountDevice(context.WithoutCancel(ctx), point))
	}
	if err := s.checkNewPath(point, s.store.Reports()); err != nil {
		return block.DiskID{}, err
	}
	s.awaitReopening(ctx, point)
	return open(point)
}

// finishRemoval waits until a removed disk is closed, and unmounts it if Gabion has mounted it.
func (s *diskSet) finishRemoval(ctx context.Context, id block.DiskID) error {
	if err := s.store.AwaitClosed(ctx, id); err != nil {
		return err
	}
	return s.unmountDevice(ctx, s.machine.View().Disk(id).GetPath())
}

// followRemovals releases the disks whose removal this server missed, until ctx ends.
func (s *diskSet) followRemovals(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, heartbeatInterval) {
		view := s.machine.View()
		if slices.ContainsFunc(s.store.Reports(), func(r replica.Report) bool { return s.disowned(r, view.Disk(r.ID)) }) {
			if err := s.releaseDisks(ctx); err != nil && ctx.Err() == nil {
				s.log.Warn("cannot release a removed disk; will retry", "err", err)
			}
		}
		s.releaseDevices(ctx)
	}
}

// disowned reports whether a local disk was removed, or has failed here and moved to another node.
func (s *diskSet) disowned(local replica.Report, d *metapb.Disk) bool {
	return d.GetRemoved() || !local.Online && cmp.Or(d.GetNode(), s.Node) != s.Node
}

// releaseDisks takes the disowned disks out of service. It relies on a linearizable read, because
// the local state may show a removal that was revoked since.
func (s *diskSet) releaseDisks(ctx context.Context) error {
	s.releasing.Lock()
	defer s.releasing.Unlock()
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	disks, view := s.store.Reports(), s.machine.View()
	r, err := s.control.client.ListDisks(ctx, &metapb.ListDisksRequest{})
	if err != nil {
		return err
	}
	listed := map[string]*metapb.Disk{}
	for _, d := range r.GetDisks() {
		listed[d.GetId()] = d
	}
	for _, local := range disks {
		d := listed[local.ID.String()]
		// The list omits only disks that were never registered, or are removed and empty.
		if s.disowned(local, d) || d == nil && view.Disk(local.ID) != nil {
			err = errors.Join(err, s.store.Remove(local.ID))
		}
	}
	return err
}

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
