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
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/replica"
)

const (
	// deviceInterval is how soon the status shows what the keeper or `gabion disk prepare` has done.
	deviceInterval = 2 * time.Second
	// keeperTimeout lets the keeper restart, and a mount propagate, without a warning.
	keeperTimeout = 15 * time.Second
	// noKeeper is the value of --accept-risk for devices that the operator maintains.
	noKeeper = "no-keeper"
)

// blockDevices is what a server knows about the devices below its disks.
type blockDevices struct {
	listed   []string                       // in --disk
	keeper   *rawdisk.Keeper                // nil: the server may not mount, and asks another process
	disks    atomic.Pointer[[]rawdisk.Disk] // nil: Gabion has never formatted one
	warnings atomic.Pointer[[]rawdisk.Warning]
	reading  sync.Mutex // keeps an older reading from replacing disks

	// A removed disk that is being added again is mounted, but not in service yet.
	adding  sync.RWMutex              // shared by the steps of additions; exclusive for a repeated release
	addedAt atomic.Pointer[time.Time] // the end of the last such step

	mu       sync.Mutex
	hardware map[block.DiskID]openedOn // of the disks that the operator mounts
}

type openedOn struct {
	incarnation block.Incarnation
	rawdisk.Hardware
}

// prepareDevices replaces the block devices in Disks by their mount points. A server that may not
// mount uses what `gabion disk prepare` has mounted.
func (s *diskSet) prepareDevices(ctx context.Context) (err error) {
	var dirs []string
	for _, path := range s.Disks {
		if rawdisk.IsDevice(path) {
			s.devices.listed = append(s.devices.listed, path)
		} else {
			dirs = append(dirs, path)
		}
	}
	host, isNew := rawdisk.Recorded(s.Data), s.identity.origin == consensus.Blank
	s.devices.hardware = map[block.DiskID]openedOn{}
	if rawdisk.Privileged() {
		host.Overwrite, host.Unrestricted = s.Overwrite, true
		s.devices.keeper = rawdisk.NewKeeper(rawdisk.KeeperConfig{Host: host, Listed: s.devices.listed, TrimInterval: s.TrimInterval, Log: s.log})
	}
	if len(s.devices.listed) == 0 && !host.HasRecord() || isNew && !s.Bootstrap && !s.identity.joining() { // checkData refuses the latter
		return nil
	}
	if s.devices.keeper != nil {
		s.WaitFor("preparing block devices")
		if _, err := host.Prepare(ctx, s.devices.listed); err != nil {
			return err
		}
	}
	disks, err := s.readDevices()
	if err != nil {
		return err
	}
	for _, d := range disks {
		listed := host.Adopted(d) || slices.ContainsFunc(d.Names, func(name string) bool { return slices.Contains(s.devices.listed, name) })
		// An old server also takes an empty mount point, so that it notices when the disk returns.
		if listed && d.Path != "" && (d.Device != "" || !isNew) && !slices.Contains(dirs, d.Path) {
			dirs = append(dirs, d.Path)
		}
		if d.Problem != "" {
			s.log.Warn("a block device cannot be used", "device", d.Names[0], "err", d.Problem)
		}
	}
	// A member of a cluster must start even without disks, because it may be a voter.
	if isNew && len(dirs) == 0 && len(s.devices.listed) > 0 {
		return fmt.Errorf("%w: no listed device can be used: %s", block.ErrPrecondition, strings.Join(rawdisk.Problems(disks), "; "))
	}
	s.Disks = dirs
	return nil
}

// readDevices updates the known devices from the record.
func (s *diskSet) readDevices() ([]rawdisk.Disk, error) {
	s.devices.reading.Lock()
	defer s.devices.reading.Unlock()
	disks, err := rawdisk.Recorded(s.Data).Disks(s.devices.listed)
	if err == nil {
		s.devices.disks.Store(&disks)
	}
	return disks, err
}

// knownDevices returns the state of the block devices without any I/O.
func (s *diskSet) knownDevices() []rawdisk.Disk {
	if disks := s.devices.disks.Load(); disks != nil {
		return *disks
	}
	return nil
}

func (s *diskSet) askKeeper(ctx context.Context, in rawdisk.Request) (rawdisk.Reply, error) {
	if s.devices.keeper != nil {
		return s.devices.keeper.Handle(ctx, in)
	}
	return rawdisk.Recorded(s.Data).Ask(ctx, in)
}

// followDevices runs the server's own keeper, and keeps the known devices and their warnings
// current. It does no I/O in a server without block devices.
func (s *diskSet) followDevices(ctx context.Context) {
	if !wait.Until(ctx, deviceInterval, func() bool { return s.devices.disks.Load() != nil }) {
		return
	}
	var keeping sync.WaitGroup
	defer keeping.Wait()
	if s.devices.keeper != nil {
		keeping.Go(func() { s.devices.keeper.Run(ctx) })
	}
	for fine := time.Now(); ctx.Err() == nil; wait.Sleep(ctx, deviceInterval) {
		call, cancel := context.WithTimeout(ctx, keeperTimeout)
		status, err := s.askKeeper(call, rawdisk.Request{Operation: rawdisk.Status})
		cancel()
		_, _ = s.readDevices() // the keeper reports a damaged record
		if w := s.keeperWarning(status, err); w == nil {
			fine = time.Now()
		} else if time.Since(fine) >= keeperTimeout {
			status.Warnings = append(status.Warnings, *w)
		}
		s.devices.warnings.Store(&status.Warnings)
	}
}

// keeperWarning returns what keeps the keeper from working for this server, or nil.
func (s *diskSet) keeperWarning(status rawdisk.Reply, err error) *rawdisk.Warning {
	for _, d := range s.knownDevices() {
		switch absent := errors.Is(err, rawdisk.ErrNoKeeper); {
		case d.UUID == "" || absent && slices.Contains(s.AcceptedRisks, noKeeper):
		case absent:
			return &rawdisk.Warning{
				Problem: "No disk keeper is running, so nothing trims, grows or remounts its block devices, and they may not be mounted after a reboot.",
				Remedy:  "Start the keeper: " + rawdisk.KeeperAdvice + ". If this is intended, start the server with `--accept-risk " + noKeeper + "`.",
			}
		case err != nil:
			return &rawdisk.Warning{Problem: "Its block devices are not maintained: " + err.Error() + ".", Remedy: "See the log of the disk keeper."}
		case d.Device == "" && slices.Contains(status.Mounted, d.UUID):
			return &rawdisk.Warning{Problem: "The disk keeper has mounted " + d.Seen.Device + ", but the server does not see that mount.", Remedy: propagationRemedy}
		}
	}
	return nil
}

const propagationRemedy = "Let mounts propagate: run `mount --make-rshared /` on the node, give the server's container the " +
	"directory of the mount points with rslave propagation, and restart the server."

// mountDevice returns the mount point of a block device that is being added. It outlasts the
// request, so that a slow format is not restarted by every retry.
func (s *diskSet) mountDevice(ctx context.Context, device string, in *metapb.ChangeDiskRequest) (string, error) {
	add := rawdisk.Request{Operation: rawdisk.Add, Device: device, Overwrite: in.GetOverwrite()}
	if old, err := block.ParseUUID(in.GetOldDisk()); err == nil {
		add.Directory = filepath.Base(s.machine.View().Disk(block.DiskID{UUID: old}).GetPath())
	}
	reply, err := s.askKeeper(context.WithoutCancel(ctx), add)
	if err == nil {
		_, err = s.readDevices()
	}
	if d, _ := s.deviceAt(reply.Path); err == nil && d.Device == "" {
		err = fmt.Errorf("%w: the server does not see the disk keeper's mount of %s. %s", block.ErrPrecondition, device, propagationRemedy)
	}
	return reply.Path, err
}

// unmountDevice releases the block device that Gabion mounts at a path, unless it is in service.
func (s *diskSet) unmountDevice(ctx context.Context, path string) error {
	if s.devices.disks.Load() == nil || !rawdisk.IsMountPoint(path) || s.inService(path) {
		return nil
	}
	_, err := s.askKeeper(ctx, rawdisk.Request{Operation: rawdisk.Release, Directory: filepath.Base(path)})
	if errors.Is(err, rawdisk.ErrNoKeeper) {
		return nil // the operator maintains the devices, or releaseDevices tries again
	}
	return err
}

// releaseDevices asks the keeper to release the devices of disks that have left this server. A
// device stays known until the keeper has recorded that, so the attempts outlast a restart.
func (s *diskSet) releaseDevices(ctx context.Context) {
	for _, device := range s.knownDevices() {
		for _, d := range s.machine.View().Disks() {
			if filepath.Base(d.GetPath()) != device.Directory() || s.inService(cmp.Or(device.Path, d.GetPath())) {
				continue
			}
			here := cmp.Or(d.LastNode(), s.Node) == s.Node
			if moved := !here && d.GetState() != metapb.Disk_FAILED && device.Device == ""; moved || here && d.GetRemoved() {
				s.releaseDevice(ctx, d, cmp.Or(device.Path, d.GetPath()))
			}
		}
	}
}

func (s *diskSet) releaseDevice(ctx context.Context, d *metapb.Disk, path string) {
	if id, err := block.ParseUUID(d.GetId()); err == nil {
		closing, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		defer cancel()
		if err := s.store.AwaitClosed(closing, block.DiskID{UUID: id}); errors.Is(err, block.ErrUnavailable) {
			return // it is in service; a timeout is no obstacle, because a hung disk never closes
		}
	}
	if !s.devices.adding.TryLock() {
		return
	}
	defer s.devices.adding.Unlock()
	if at := s.devices.addedAt.Load(); at != nil && time.Since(*at) < keeperTimeout {
		return
	}
	call, cancel := context.WithTimeout(ctx, keeperTimeout)
	defer cancel()
	if err := s.unmountDevice(call, path); err != nil && ctx.Err() == nil {
		s.log.Warn("cannot release the device of a removed disk; will retry", "path", path, "err", err)
	}
}

func (s *diskSet) inService(path string) bool {
	return slices.ContainsFunc(s.store.Reports(), func(r replica.Report) bool { return r.Path == path })
}

// awaitReopening gives the store the time to reopen a failed disk that was just mounted again.
func (s *diskSet) awaitReopening(ctx context.Context, path string) {
	failed := func(r replica.Report) bool { return r.Path == path && !r.Online }
	wait.Within(ctx, apiclient.CallTimeout, 100*time.Millisecond, func() bool { return !slices.ContainsFunc(s.store.Reports(), failed) })
}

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
