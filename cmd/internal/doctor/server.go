package doctor

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/server/hostcheck"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/storagenode"
	"github.com/gabion-storage/gabion/server/vfs"
)

func serverChecks(ctx context.Context, data string, disks []string) (checks []check) {
	dirs := directories{dataPath: data}
	if data != "" {
		checks = append(checks, check{"data", data, func() []Finding { return dirs.data(nearestExisting(data)) }})
	}
	if len(disks) == 0 {
		return append(checks, check{name: "disk", run: func() []Finding {
			return found(Skipped, "no disk was given", "add the server's --disk and --data flags")
		}})
	}
	for _, path := range disks {
		checks = append(checks, check{"disk", path, func() []Finding {
			if rawdisk.IsDevice(path) {
				return blockDevice(ctx, data, path)
			}
			return dirs.disk(path)
		}})
	}
	return checks
}

// blockDevice says what a server would do with a block device.
func blockDevice(ctx context.Context, data, path string) []Finding {
	plan, err := rawdisk.Recorded(data).Explain(ctx, path)
	if err != nil {
		return explain(Error, err.Error(), "check the device with `lsblk -f`")
	}
	if plan.Formatted && rawdisk.Recorded(data).ServerIsNew() {
		if plan.Path == "" {
			return found(Warning, plan.Text+"; it may hold a cluster's volumes, but --data is empty", "start the server with --join, or mount the device and repeat this check")
		}
		if id, blank, err := storagenode.InspectDisk(plan.Path); err == nil && !blank {
			return usedDisk(plan.Path, id)
		}
	}
	if plan.Path == "" {
		return ok(plan.Text)
	}
	return append(ok(plan.Text), reverseMapping(plan.Path)...)
}

// usedDisk is the finding for a cluster's disk beside an empty --data.
func usedDisk(path string, id image.Identity) []Finding {
	return found(Warning, "it belongs to cluster "+id.Cluster.String()+", but --data is empty, so any other cluster refuses it",
		"join that cluster. "+storagenode.EraseAdvice(path))
}

// directories holds the directories that were checked so far.
type directories struct {
	dataPath string // may be empty

	mu   sync.Mutex // a check that timed out may still run
	list []hostcheck.Dir
}

// nearestExisting returns the path or, if a daemon has yet to create it, its nearest ancestor.
func nearestExisting(path string) string {
	for path != filepath.Dir(path) {
		if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
			break
		}
		path = filepath.Dir(path)
	}
	return path
}

// scratch opens an empty file without a name, which disappears when it is closed.
func scratch(dir string) (int, error) {
	return unix.Open(dir, unix.O_TMPFILE|unix.O_RDWR|unix.O_CLOEXEC, 0o600)
}

// data checks --data. It lists only the host checks that fail.
func (d *directories) data(path string) []Finding {
	if problem := unwritable(path); problem != nil {
		return problem
	}
	findings := slices.DeleteFunc(d.hostChecks(path, true), func(f Finding) bool { return f.Status == OK })
	for i := range findings {
		findings[i].Check = ""
	}
	return orOK(findings, "writable, on safe storage")
}

func (d *directories) disk(path string) (findings []Finding) {
	add := func(check string, list []Finding) {
		list[0].Check = check
		findings = append(findings, list[0])
	}
	switch id, blank, err := storagenode.InspectDisk(path); {
	case err != nil:
		message := strings.NewReplacer("--disk "+path+": ", "", "disk "+path+": ", "").Replace(err.Error())
		return explain(Error, message, "check the directory's mount, owner and content")
	case blank:
		add("disk", ok("blank"))
	case rawdisk.New(d.dataPath, "").ServerIsNew():
		add("disk", usedDisk(path, id))
	default:
		add("disk", ok("disk "+id.Disk.String()+" of cluster "+id.Cluster.String()))
	}
	if problem := unwritable(path); problem != nil {
		add(hostcheck.FileSystem, problem)
		return findings
	}
	findings = append(findings, d.hostChecks(path, false)...)
	add("reflink", feature(path, reflink, "clones that share blocks instead of copying them", "use XFS made with reflink=1"))
	add("direct-io", feature(path, directIO, "--io-mode direct and volumes attached to this host", "use XFS, or --io-mode buffered"))
	add("holes", feature(path, punchHole, "freeing trimmed space", "use XFS"))
	return append(findings, reverseMapping(path)...)
}

// unwritable returns an error unless the path is a directory that this user can write to.
func unwritable(path string) []Finding {
	if err := unix.Faccessat(unix.AT_FDCWD, path+"/", unix.W_OK|unix.X_OK, unix.AT_EACCESS); err != nil {
		return found(Error, "it is not a writable directory: "+err.Error(), "mount it for writing, and give it to the user that runs the server")
	}
	return nil
}

// hostChecks runs the checks that a server runs too, on one more directory.
func (d *directories) hostChecks(path string, data bool) (findings []Finding) {
	dir, err := hostcheck.Stat(path)
	if err != nil {
		return found(Error, err.Error(), "check the directory's mount")
	}
	dir.Data = data
	d.mu.Lock()
	defer d.mu.Unlock()
	d.list = append(d.list, dir)
	all := hostcheck.Local().Check(d.list)
	for _, f := range slices.DeleteFunc(all, func(f hostcheck.Finding) bool { return f.Dir != dir }) {
		status := OK
		if f.Failed() {
			status = Warning
			if f.Check == hostcheck.NetworkDevice {
				status = Error
			}
		}
		findings = append(findings, Finding{Check: f.Check, Status: status, Message: f.Message, Remedy: f.Remedy})
	}
	return findings
}

// feature tries a file system feature on a scratch file.
func feature(dir string, try func(dir string, fd int) error, purpose, remedy string) []Finding {
	fd, err := scratch(dir)
	if err != nil {
		return found(Skipped, "cannot create an unnamed file: "+err.Error(), "free some space, or use XFS")
	}
	defer unix.Close(fd)
	if err := try(dir, fd); err != nil {
		return found(Warning, "not available ("+err.Error()+"); it is needed for "+purpose, remedy)
	}
	return ok("supported")
}

func reflink(dir string, source int) error {
	clone, err := scratch(dir)
	if err != nil {
		return err
	}
	defer unix.Close(clone)
	return unix.IoctlFileClone(clone, source)
}

func directIO(_ string, fd int) error {
	_, err := unix.FcntlInt(uintptr(fd), unix.F_SETFL, unix.O_DIRECT)
	return err
}

func punchHole(_ string, fd int) error {
	return unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, 0, vfs.DirectAlign)
}

// xfsGeometry mirrors struct xfs_fsop_geom_v1 of the kernel's xfs_fs.h, on 64-bit machines.
type xfsGeometry struct {
	_     [92]byte
	flags uint32
	_     [16]byte
}

const (
	xfsGetGeometry = 0x80705864 // XFS_IOC_FSGEOMETRY_V1, which needs no privilege
	xfsHasRmapbt   = 1 << 19
)

// reverseMapping warns if a directory is on XFS with rmapbt. It has no finding for another file
// system, or for a directory that it cannot open.
func reverseMapping(dir string) []Finding {
	fd, err := unix.Open(dir, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil
	}
	defer unix.Close(fd)
	var g xfsGeometry
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), xfsGetGeometry, uintptr(unsafe.Pointer(&g))); errno != 0 {
		return nil
	}
	findings := ok("off")
	if g.flags&xfsHasRmapbt != 0 {
		findings = found(Warning, "XFS was made with rmapbt=1, so clones of fragmented volumes can take more space and time",
			"while the disk holds no data, format it with `mkfs.xfs -m reflink=1,rmapbt=0`; otherwise keep more space free, or replace the disk")
	}
	findings[0].Check = "rmapbt"
	return findings
}
