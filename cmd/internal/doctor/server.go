package doctor

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/cmd/internal/storagenode"
	"github.com/gabion-storage/gabion/server/vfs"
)

const nbdMajor = 43

func serverChecks(data string, disks []string) (checks []check) {
	if data != "" {
		checks = append(checks, check{"data", data, func() []Finding { return dataDirectory(data) }})
	}
	if len(disks) == 0 {
		return append(checks, check{name: "disk", run: func() []Finding {
			return found(Skipped, "no disk was given", "add the server's --disk and --data flags")
		}})
	}
	for i, path := range disks {
		others := slices.Clone(disks[:i])
		if data != "" {
			others = append(others, nearestExisting(data))
		}
		checks = append(checks, check{"disk", path, func() []Finding { return disk(path, others) }})
	}
	return checks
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

func dataDirectory(path string) []Finding {
	path = nearestExisting(path)
	fs, problem := fileSystem(path)
	return orOK(problem, "writable, on "+fs)
}

// fileSystem returns the type of a directory's file system, or why a server cannot rely on it.
func fileSystem(path string) (string, []Finding) {
	var id vfs.Identity
	dir, err := vfs.OS{}.OpenDir(path)
	if err == nil {
		defer dir.Close()
		id, err = dir.Identity()
	}
	if err == nil {
		err = unix.Faccessat(unix.AT_FDCWD, path, unix.W_OK|unix.X_OK, unix.AT_EACCESS)
	}
	switch {
	case err != nil:
		return "", found(Error, "it is not a writable directory: "+err.Error(), "mount it for writing, and give it to the user that runs the server")
	case unix.Major(id.Device) == nbdMajor:
		return "", found(Error, "it is on an NBD device, which can deadlock the server", "use a local disk")
	case id.Type == "tmpfs", id.Type == "overlay":
		return id.Type, found(Warning, "it is on "+id.Type+", which does not outlive a reboot or a container", "use a file system on a local disk")
	}
	return id.Type, nil
}

// disk checks a --disk. It should share no file system with the other paths.
func disk(path string, others []string) (findings []Finding) {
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
	default:
		add("disk", ok("disk "+id.Disk.String()+" of cluster "+id.Cluster.String()))
	}
	add("mount-point", unless(storagenode.IsMountPoint(path), "it is a mount point",
		"it is not a mount point, so volumes would fill the parent's file system", "mount the disk's file system there"))
	other, shared := storagenode.SharesFileSystem(path, others)
	add("shared-file-system", unless(!shared, "no other given directory is on its file system",
		"it shares a file system with "+other+", so they fill up and fail together", "give each disk its own file system"))
	fs, problem := fileSystem(path)
	if problem != nil {
		add("file-system", problem)
		if problem[0].Status == Error {
			return findings
		}
	} else {
		add("file-system", unless(fs == "xfs", fs, "it is on "+fs+", which may limit the size of volumes (16 TiB on ext4)", "use XFS"))
	}
	add("reflink", feature(path, reflink, "snapshots and clones", "use XFS made with reflink=1"))
	add("direct-io", feature(path, directIO, "--io-mode direct and volumes attached to this host", "use XFS, or --io-mode buffered"))
	add("holes", feature(path, punchHole, "freeing trimmed space", "use XFS"))
	return findings
}

// unless returns a warning unless a condition is met.
func unless(met bool, fine, problem, remedy string) []Finding {
	if met {
		return ok(fine)
	}
	return found(Warning, problem, remedy)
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
