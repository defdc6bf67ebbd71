package share

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	// abandonAfter is how long an unmount may get no reply. It is longer than a failover.
	abandonAfter = 20 * time.Second
	// unstageDrainTimeout is how long an exporter's unstage waits for outstanding replies.
	unstageDrainTimeout = 30 * time.Second
	// closeTimeout is how long the kernel may keep its connection after an unmount.
	closeTimeout = 2 * time.Second
	poll         = 50 * time.Millisecond
)

// request is a stage or a publish request.
type request interface {
	GetVolumeCapability() *csispec.VolumeCapability
	GetPublishContext() map[string]string
}

// isShared reports whether a request is for a ReadWriteMany file system.
func isShared(in request) bool {
	c := in.GetVolumeCapability()
	return c.GetMount() != nil && (in.GetPublishContext()[driver.SharedKey] == driver.SharedByNFS ||
		c.GetAccessMode().GetMode() == csispec.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER)
}

// resolve returns a path of a request as the mount table spells it.
func resolve(path, what string) (string, error) {
	if path == "" {
		return "", fmt.Errorf("%w: %s is missing", block.ErrInvalid, what)
	}
	resolved, err := host.Resolve(path)
	if errors.Is(err, block.ErrNotFound) {
		return "", fmt.Errorf("%w: %s %s: its parent directory does not exist", block.ErrPrecondition, what, path)
	}
	return resolved, err
}

// exclusively runs one stage or unstage of a volume at a time. f continues if ctx ends.
func (s *Service) exclusively(ctx context.Context, id block.VolumeID, f func() error) error {
	done, ok := s.staging.Take(ctx, id.String())
	if !ok {
		return fmt.Errorf("%w for volume %s: retry later", driver.ErrPending, id)
	}
	result := make(chan error, 1)
	go func() {
		defer done()
		result <- f()
	}()
	var err error
	select {
	case err = <-result:
	case <-ctx.Done():
		select {
		case err = <-result: // a stage explains what it has waited for
		case <-time.After(poll):
			err = fmt.Errorf("%w: it is still being unmounted: retry later", driver.ErrPending)
		}
	}
	if err != nil {
		return fmt.Errorf("volume %s: %w", id, err)
	}
	return nil
}

// NodeStageVolume implements the Node service.
func (s *Service) NodeStageVolume(ctx context.Context, in *csispec.NodeStageVolumeRequest) (*csispec.NodeStageVolumeResponse, error) {
	u, err := block.ParseUUID(in.GetVolumeId())
	switch id := (block.VolumeID{UUID: u}); {
	case !isShared(in) && s.find(in.GetVolumeId()) != nil:
		return nil, fmt.Errorf("%w: volume %s is staged as a shared file system", block.ErrExists, id)
	case !isShared(in), in.GetVolumeId() == "":
		return s.NodeServer.NodeStageVolume(ctx, in)
	case err != nil:
		return nil, fmt.Errorf("%w: there is no volume %.60q", block.ErrNotFound, in.GetVolumeId())
	default:
		return &csispec.NodeStageVolumeResponse{}, s.exclusively(ctx, id, func() error { return s.stage(ctx, id, in) })
	}
}

func (s *Service) stage(ctx context.Context, id block.VolumeID, in *csispec.NodeStageVolumeRequest) error {
	staging, err := resolve(in.GetStagingTargetPath(), "staging target path")
	if err != nil {
		return err
	}
	rec := newRecord(id, staging, in)
	o, err := parseOptions(rec.FSType, rec.Flags)
	if err != nil {
		return err
	}
	if _, err := block.ParseUUID(rec.Client); err != nil {
		return fmt.Errorf("%w: %s in the publish context is not a valid id: publish the volume to this node first", block.ErrInvalid, driver.AttachmentKey)
	}
	v, err := s.prepare(id, rec)
	if err != nil {
		return err
	}
	if _, staged, err := v.client.mounts(rec.Volume); staged || err != nil {
		return err
	}
	if err = v.awaitExporter(ctx); err == nil {
		err = v.client.mount(ctx, v.record(), o)
	}
	if err == nil {
		s.cfg.Log.Info("shared volume staged", "volume_id", id, "staging", staging)
	} else if ctx.Err() == nil { // after a timeout, a long mkfs or fsck continues for the next call
		err = errors.Join(err, s.leave(v))
	}
	return err
}

// prepare returns the volume for a stage request. It removes an earlier staging that no pod uses.
func (s *Service) prepare(id block.VolumeID, rec record) (*volume, error) {
	if v := s.find(rec.Volume); v != nil {
		old := v.record()
		_, staged, err := v.client.mounts(rec.Volume)
		v.mu.Lock()
		stale := old.Client != rec.Client || v.phase != inUse || v.relay.Abandoned()
		v.mu.Unlock()
		switch {
		case err != nil:
			return nil, err
		case staged && old.Staging != rec.Staging:
			return nil, fmt.Errorf("%w: it is staged at %s", block.ErrInUse, old.Staging)
		case staged && !stale && (old.FSType != rec.FSType || !slices.Equal(old.Flags, rec.Flags)):
			return nil, fmt.Errorf("%w: it is staged with another file system type or other mount options", block.ErrExists)
		case !stale && (staged || old.sameRequest(rec)):
			return v, v.replaceSecret(rec.Secrets)
		}
		if err := s.leave(v); err != nil {
			return nil, err
		}
	}
	if all, _, _ := new(client).mounts(rec.Volume); len(all) > 0 { // their relay's address is lost
		return nil, fmt.Errorf("%w: it is mounted at %s, but its state file is gone: delete the pods on this node that use it", block.ErrPrecondition, all[0].Point)
	}
	if _, err := host.MakeDir(rec.Staging); err != nil {
		return nil, err
	}
	if err := rec.save(s.cfg.StateDir); err != nil {
		return nil, err
	}
	v, err := s.startVolume(id, rec)
	if err != nil {
		return nil, errors.Join(err, s.forget(id))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.volumes[id] = v
	s.reportSoon()
	return v, nil
}

// awaitExporter waits until this node can reach the volume's NFS server, or has failed to become
// it.
func (v *volume) awaitExporter(ctx context.Context) (err error) {
	var last error
	wait.Until(ctx, 2*poll, func() bool {
		v.mu.Lock()
		err = v.failure
		v.mu.Unlock()
		if err == nil && v.relay.Abandoned() {
			err = fmt.Errorf("%w: it is not published to node %s, or was published again after this call was made", block.ErrPrecondition, v.svc.cfg.Node)
		}
		if err != nil {
			return true
		}
		probed := v.relay.Probe(ctx)
		if ctx.Err() == nil {
			last = probed
		}
		return probed == nil
	})
	if ctx.Err() == nil {
		return err
	}
	v.svc.mu.Lock()
	last = errors.Join(last, v.svc.silence)
	v.svc.mu.Unlock()
	if r, _ := v.report(); r.GetProblem() != "" {
		last = fmt.Errorf("this node %s", r.GetProblem())
	}
	return fmt.Errorf("%w: waiting for its NFS server: %v: see `gabion status`", block.ErrUnavailable, last)
}

// NodeUnstageVolume implements the Node service. It works without an exporter and without servers.
func (s *Service) NodeUnstageVolume(ctx context.Context, in *csispec.NodeUnstageVolumeRequest) (*csispec.NodeUnstageVolumeResponse, error) {
	v := s.find(in.GetVolumeId())
	if v == nil || in.GetStagingTargetPath() == "" {
		return s.unstageUnknown(ctx, in)
	}
	if staging, err := host.Resolve(in.GetStagingTargetPath()); err == nil && staging != v.record().Staging {
		return nil, fmt.Errorf("%w: volume %s is staged at %s", block.ErrInUse, v.id, v.record().Staging)
	}
	return &csispec.NodeUnstageVolumeResponse{}, s.exclusively(ctx, v.id, func() error {
		if v := s.find(in.GetVolumeId()); v != nil {
			return s.leave(v)
		}
		return nil
	})
}

// unstageUnknown unstages an ordinary volume, or a shared one without a state file. Of that, a
// reboot leaves the directories, which would keep the kubelet from removing the staging path. If
// only the file was lost, the unmount ends with the kernel's timeouts.
func (s *Service) unstageUnknown(ctx context.Context, in *csispec.NodeUnstageVolumeRequest) (*csispec.NodeUnstageVolumeResponse, error) {
	staging, err := host.Resolve(in.GetStagingTargetPath())
	u, idErr := block.ParseUUID(in.GetVolumeId())
	if err != nil || idErr != nil {
		return s.NodeServer.NodeUnstageVolume(ctx, in)
	}
	id := block.VolumeID{UUID: u}
	table, err := host.Table()
	mounted := func(point string) bool { _, ok := table.At(point); return ok }
	if !mounted(staging) && (mounted(mountPoint(staging)) || mounted(exportPoint(staging))) {
		err = s.exclusively(ctx, id, func() error {
			if err := release(ctx, &s.cfg, id, staging, func(error) {}); err != nil {
				return err
			}
			return host.Unmount(mountPoint(staging))
		})
	}
	if err == nil {
		_, err = s.NodeServer.NodeUnstageVolume(ctx, in)
	}
	if err == nil { // only now are these paths outside an ordinary volume
		err = errors.Join(host.Remove(mountPoint(staging)), host.Remove(exportPoint(staging)))
	}
	return &csispec.NodeUnstageVolumeResponse{}, err
}

// dropIfUnused ends an abandoned volume that no pod uses, for which no unstage may come.
func (s *Service) dropIfUnused(v *volume) {
	if v.unused() != nil {
		return
	}
	done, ok := s.staging.Try(v.id.String())
	if !ok {
		return
	}
	go func() {
		defer done()
		if s.find(v.id.String()) != v {
			return
		}
		if err := s.leave(v); err != nil {
			s.cfg.Log.Debug("cannot remove an unused shared volume", "volume_id", v.id, "err", err)
		}
	}()
}

// unused returns ErrInUse if a volume is published to a pod.
func (v *volume) unused() error {
	all, _, err := v.client.mounts(v.id.String())
	for _, e := range all {
		if e.Point != v.client.point {
			return fmt.Errorf("%w: it is still published at %s: delete the pods on this node that use it", block.ErrInUse, e.Point)
		}
	}
	return err
}

// leave unmounts a volume, hands its export over and forgets it.
func (s *Service) leave(v *volume) error {
	if err := v.unused(); err != nil {
		return err
	}
	before := v.enter(unmounting)
	if err := v.unmount(); err != nil {
		v.enter(before)
		return err
	}
	v.close(unstageDrainTimeout)
	ctx := context.Background()
	v.release(ctx)
	// The first answer may name an attachment that was on its way. If a report fails, the leader
	// notices the silence or the unpublish.
	v.resign()
	if s.report(ctx); v.resign() {
		s.report(ctx)
	}
	if err := s.forget(v.id); err != nil {
		return err
	}
	s.cfg.Log.Info("shared volume unstaged", "volume_id", v.id)
	return nil
}

func (s *Service) forget(id block.VolumeID) error {
	if err := atomicfile.Remove(recordPath(s.cfg.StateDir, id.String())); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: %w", block.ErrIO, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.volumes, id)
	return nil
}

// unmount removes the NFS mount, and waits until the kernel has finished with the server. It
// abandons the mount if no server replies.
func (v *volume) unmount() error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		for last, since := v.relay.Status(), time.Now(); wait.Sleep(ctx, checkEvery); {
			now := v.relay.Status()
			if now.Replied > last.Replied {
				since = time.Now()
			} else if time.Since(since) > abandonAfter {
				v.abandon("no exporter answers its unmount")
			}
			last = now
		}
	}()
	// An unmount neither writes nor waits for the pages that were changed through a mapping.
	if err := v.client.flush(v.id.String()); err != nil {
		v.svc.cfg.Log.Warn("unsynced writes to a shared volume are lost", "volume_id", v.id, "err", err)
	}
	for ; ; wait.Sleep(ctx, poll) {
		excused := v.client.busy.Load() > 0 || v.relay.Status().Waiting > 0
		if err := host.Unmount(v.client.point); err == nil {
			break
		} else if !errors.Is(err, block.ErrInUse) || !excused {
			return err
		}
	}
	// This also removes the copies of the mount in other mount namespaces.
	if err := host.Remove(v.client.point); err != nil {
		return err
	}
	// A mount that was never attached, or an earlier process's unmount, may still wait for a
	// server.
	wait.Until(ctx, poll, func() bool { return v.client.busy.Load() == 0 && v.relay.Status().Waiting == 0 })
	wait.Within(ctx, closeTimeout, poll, func() bool { return !v.relay.Status().Connected })
	return nil
}
