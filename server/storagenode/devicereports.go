package storagenode

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/replica"
)

// maxLocations bounds the locations in one heartbeat. The next ones carry the rest.
const maxLocations = 32

// deviceAt returns the block device that Gabion mounts at a path.
func (s *diskSet) deviceAt(path string) (rawdisk.Disk, bool) {
	for _, d := range s.knownDevices() {
		if d.Directory() == filepath.Base(path) {
			return d, true
		}
	}
	return rawdisk.Disk{}, false
}

// diskReports gives a failed disk the problem of its device. The store sees only an empty directory.
func (s *diskSet) diskReports() []replica.Report {
	reports := s.store.Reports()
	for i, r := range reports {
		if d, _ := s.deviceAt(r.Path); !r.Online && d.Problem != "" {
			reports[i].Problem = d.Problem
		}
	}
	return reports
}

// changedLocations returns the locations that the metadata lacks, by disk id. It accesses no disk.
func (s *diskSet) changedLocations(disks []replica.Report) map[string]*metapb.DiskLocation {
	changed, view := map[string]*metapb.DiskLocation{}, s.machine.View()
	for _, r := range disks {
		stored := view.Disk(r.ID).GetLocation()
		d, managed := s.deviceAt(r.Path)
		switch {
		case r.ID.IsZero() || !r.Online && stored != nil || len(changed) == maxLocations:
			continue
		case managed:
			d.Seen.Device = cmp.Or(d.Seen.Device, d.Names[0]) // an older release recorded none
		case r.Online:
			d.Seen = s.hardwareBelow(r)
		}
		now := &metapb.DiskLocation{Node: s.Node, Device: d.Seen.Device, Alias: d.Seen.Alias, Serial: d.Seen.Serial, Managed: managed}
		if !proto.Equal(now, stored) {
			changed[r.ID.String()] = now
		}
	}
	return changed
}

// hardwareBelow names no drive for a directory beside the operating system, which must not be pulled.
func (s *diskSet) hardwareBelow(r replica.Report) rawdisk.Hardware {
	s.devices.mu.Lock()
	defer s.devices.mu.Unlock()
	known := s.devices.hardware[r.ID]
	if known.incarnation != r.Incarnation { // reading a serial number can be a request to the drive
		known = openedOn{incarnation: r.Incarnation}
		if !s.isSystemDevice(r.Device) {
			known.Hardware = rawdisk.HardwareOf(r.Device)
		}
		s.devices.hardware[r.ID] = known
	}
	return known.Hardware
}

// deviceConditions reports the keeper's warnings, and the problems of devices that are no disk.
func (s *diskSet) deviceConditions() (list []*metapb.Condition) {
	devices := s.knownDevices()
	for i, d := range devices {
		succeeds := func(o rawdisk.Disk) bool { return o.Device != "" && slices.Contains(o.Names, d.Names[0]) }
		registered := func(o *metapb.Disk) bool { return filepath.Base(o.GetPath()) == d.Directory() }
		if d.Problem != "" && !slices.ContainsFunc(devices[i+1:], succeeds) && !slices.ContainsFunc(s.machine.View().Disks(), registered) {
			list = append(list, s.warning("A block device is not in use: "+d.Problem+".", s.deviceRemedy(d)))
		}
	}
	if warnings := s.devices.warnings.Load(); warnings != nil {
		for _, w := range *warnings {
			list = append(list, s.warning(w.Problem, w.Remedy))
		}
	}
	return list[:min(len(list), maxConditions)]
}

func (s *diskSet) deviceRemedy(d rawdisk.Disk) string {
	node, device := text.ShellWord(s.Node), text.ShellWord(d.Names[0])
	if fingerprint := rawdisk.FingerprintIn(d.Problem); fingerprint != "" {
		return fmt.Sprintf("To destroy that data and use the device, run `gabion disk add %s %s --overwrite %s`. Otherwise take it off the server's list of devices.",
			node, device, fingerprint)
	}
	remedy := fmt.Sprintf("When the device is ready, run `gabion disk add %s %s`. Otherwise take it off the server's list of devices", node, device)
	if d.UUID != "" {
		remedy += ", and run " + rawdisk.New(s.Data, "").ForgetCommand(d.Names[0]) + " on the node"
	}
	return remedy + "."
}
