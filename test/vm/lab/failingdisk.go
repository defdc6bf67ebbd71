package lab

import (
	"fmt"
	"strings"
)

// FailingDisk is a Disk on a device that fails on demand.
type FailingDisk struct {
	*Disk
	name    string // of the device mapper's device
	loop    string // below it
	sectors string
}

// DiskFault is a way in which a disk fails: a target of the device mapper, with %s for the device
// below it.
type DiskFault string

// The faults of a FailingDisk.
const (
	diskWell      DiskFault = "linear %s 0"
	RefusesWrites DiskFault = "flakey %s 0 0 1 1 error_writes" // but still reads
	DropsWrites   DiskFault = "flakey %s 0 0 1 1 drop_writes"  // and says that they are done, syncs too
	Dead          DiskFault = "error"
)

// FailingDiskOf gives a server that has not been started yet a disk of a size in MiB, which is
// initially healthy.
func (t *T) FailingDiskOf(s *Server, mib int) *FailingDisk {
	t.Sh("modprobe", "-a", "dm_mod", "dm_flakey")
	image := t.diskImage(s, mib)
	loop := strings.TrimSpace(t.Sh("losetup", "--find", "--show", image))
	t.Cleanup(func() { t.Sh("losetup", "--detach", loop) })
	d := &FailingDisk{name: "failing", loop: loop, sectors: strings.TrimSpace(t.Sh("blockdev", "--getsz", loop))}
	t.Sh("dmsetup", "create", d.name, "--table", d.table(diskWell))
	t.Cleanup(func() { t.Sh("dmsetup", "remove", "--retry", d.name) })
	d.Disk = t.format(s, "/dev/mapper/"+d.name, "/dev/mapper/"+d.name)
	return d
}

func (d *FailingDisk) table(f DiskFault) string {
	target := string(f)
	if strings.Contains(target, "%s") {
		target = fmt.Sprintf(target, d.loop)
	}
	return "0 " + d.sectors + " " + target
}

// Fail makes the disk fail from now on.
func (d *FailingDisk) Fail(f DiskFault) {
	d.t.Sh("dmsetup", "load", d.name, "--table", d.table(f))
	d.t.Sh("dmsetup", "suspend", "--nolockfs", "--noflush", d.name) // a sync would wait for what fails
	d.t.Sh("dmsetup", "resume", d.name)
}

// Repair kills the server, clears the fault, and mounts it as it was when it began to fail. The
// server is not started again.
func (d *FailingDisk) Repair() {
	d.s.Kill()
	d.t.Sh("umount", d.s.Disk) // it fails until then, so nothing is written late
	d.Fail(diskWell)
	d.mount()
}
