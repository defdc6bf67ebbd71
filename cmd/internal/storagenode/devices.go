package storagenode

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/cmd/internal/rawdisk"
	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// deviceInterval is how soon the status shows the result of a `gabion disk prepare` or `forget`.
const deviceInterval = 2 * time.Second

// prepareDevices replaces the block devices in Disks by their mount points. A server that may not
// mount uses what `gabion disk prepare` has mounted.
func (s *Server) prepareDevices(ctx context.Context) (err error) {
	var dirs []string
	for _, path := range s.Disks {
		if rawdisk.IsDevice(path) {
			s.listedDevices = append(s.listedDevices, path)
		} else {
			dirs = append(dirs, path)
		}
	}
	host, isNew := rawdisk.Recorded(s.Data), s.origin == consensus.Blank
	if len(s.listedDevices) == 0 && !host.HasRecord() || isNew && !s.Bootstrap && !s.joining() { // checkData refuses the latter
		return nil
	}
	if rawdisk.Privileged() {
		s.WaitFor("preparing block devices")
		if _, err := host.Prepare(ctx, s.listedDevices); err != nil {
			return err
		}
	}
	disks, err := s.readDevices()
	if err != nil {
		return err
	}
	for _, d := range disks {
		listed := slices.ContainsFunc(d.Names, func(name string) bool { return slices.Contains(s.listedDevices, name) })
		// An old server also takes an empty mount point, so that it notices when the disk returns.
		if listed && d.Path != "" && (d.Device != "" || !isNew) && !slices.Contains(dirs, d.Path) {
			dirs = append(dirs, d.Path)
		}
		if d.Problem != "" {
			s.log.Warn("a block device cannot be used", "device", d.Names[0], "err", d.Problem)
		}
	}
	// A member of a cluster must start even without disks, because it may be a voter.
	if isNew && len(dirs) == 0 && len(s.listedDevices) > 0 {
		return fmt.Errorf("%w: no listed device can be used: %s", block.ErrPrecondition, strings.Join(rawdisk.Problems(disks), "; "))
	}
	s.Disks = dirs
	return nil
}

// readDevices updates s.devices from the record.
func (s *Server) readDevices() ([]rawdisk.Disk, error) {
	disks, err := rawdisk.Recorded(s.Data).Disks(s.listedDevices)
	if err == nil {
		s.devices.Store(&disks)
	}
	return disks, err
}

// followDevices keeps s.devices current. It does no I/O in a server without block devices.
func (s *Server) followDevices(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, deviceInterval) {
		if s.devices.Load() != nil {
			_, _ = s.readDevices() // the next start or change reports a damaged record
		}
	}
}

// knownDevices returns the state of the block devices without any I/O.
func (s *Server) knownDevices() []rawdisk.Disk {
	if disks := s.devices.Load(); disks != nil {
		return *disks
	}
	return nil
}

// directoryOf returns the mount point of a block device that is being added, or any other path
// unchanged. It outlasts the request, so that a slow format is not restarted by every retry.
func (s *Server) directoryOf(ctx context.Context, path string) (string, error) {
	if !filepath.IsAbs(path) || !rawdisk.IsDevice(path) {
		return path, nil
	}
	point, err := rawdisk.Recorded(s.Data).Add(context.WithoutCancel(ctx), path)
	if err == nil {
		_, err = s.readDevices()
	}
	return point, err
}

func (s *Server) deviceConditions() (list []*metapb.Condition) {
	for _, problem := range rawdisk.Problems(s.knownDevices()) {
		list = append(list, &metapb.Condition{
			Severity: metapb.Condition_WARNING, Object: "node " + s.Node, Problem: adapt.TruncateText("A block device is not in use: " + problem + "."),
			Remedy: "Correct the device or the list of devices, and restart the server.",
		})
	}
	return list[:min(len(list), maxConditions)]
}
