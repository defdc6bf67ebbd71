package lab

import (
	"os"
	"path/filepath"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
)

// Disk is a dedicated file system for a server's disk. It can be small, and can lose unsynced data.
type Disk struct {
	t    *T
	s    *Server
	from []string // what is mounted, as mount(8) has it
}

// DiskOf gives a server that has not been started yet a disk of a size in MiB.
func (t *T) DiskOf(s *Server, mib int) *Disk {
	image := t.diskImage(s, mib)
	return t.format(s, image, "-o", "loop", image)
}

// PacedDiskOf is DiskOf for a disk whose speed the scenario sets.
func (t *T) PacedDiskOf(s *Server, mib int) *loopdisk.Disk {
	t.Sh("modprobe", "-a", "loop", "fuse")
	t.Check(os.Remove(s.Disk), "making room for the disk")
	d, err := loopdisk.NewPaced(s.Disk, int64(mib)<<20)
	t.Check(err, "a paced disk")
	t.Cleanup(func() {
		d.SetPace(loopdisk.Pace{})
		if s.proc != nil {
			s.Kill()
		}
		t.Check(d.Close(), "removing the paced disk")
	})
	return d
}

func (t *T) diskImage(s *Server, mib int) string {
	t.Sh("modprobe", "loop")
	image := filepath.Join(s.dir, "disk.img")
	t.Sh("truncate", "--size", strconv.Itoa(mib)+"M", image)
	return image
}

// format makes a file system and mounts it under a server's disk.
func (t *T) format(s *Server, device string, from ...string) *Disk {
	t.Sh("mkfs.xfs", "-q", "-f", device)
	d := &Disk{t: t, s: s, from: from}
	d.mount()
	t.Cleanup(func() {
		if s.proc != nil {
			s.Kill()
		}
		t.Sh("umount", s.Disk)
	})
	return d
}

func (d *Disk) mount() { d.t.Sh("mount", append(d.from, d.s.Disk)...) }

// LoseUnsynced kills the server and makes its disk what it would be after a power cut: all that was
// not synced is gone. The server is not started again. A direct overwrite survives this even without
// a sync, so a scenario that looks for a missing sync needs buffered I/O.
func (d *Disk) LoseUnsynced() {
	d.s.Kill()
	d.t.Sh("xfs_io", "-x", "-c", "shutdown", d.s.Disk)
	d.t.Sh("umount", d.s.Disk)
	d.mount()
}

// ballast is the file that fills a disk.
func (d *Disk) ballast() string { return filepath.Join(d.s.Disk, "ballast") }

// Fill leaves the given number of MiB of the disk free, the server's own reserve not counted.
func (d *Disk) Fill(mib int) {
	var st unix.Statfs_t
	d.t.Check(unix.Statfs(d.s.Disk, &st), "the disk")
	block := st.Bsize
	reserve := int64(st.Blocks) * block / 50
	size := int64(st.Bavail)*block - reserve - int64(mib)<<20
	d.t.Sh("fallocate", "--length", strconv.FormatInt(size, 10), d.ballast())
}

// Free undoes Fill.
func (d *Disk) Free() { d.t.Check(os.Remove(d.ballast()), "freeing the disk") }
