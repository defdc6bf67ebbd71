// Package cgroup moves processes out of the cgroups of this process's container or systemd unit.
// ../child/DESIGN.md gives the reason.
package cgroup

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/mountinfo"
	"github.com/gabion-storage/gabion/internal/namespace"
)

const (
	// host is the host's init process. A container's own cgroup mounts may be read-only, or show only
	// its subtree, so all access goes through the mounts and the cgroup namespace of this process.
	host = "/proc/1"
	// name is the destination in cgroup v2, below the root. The root itself accepts no process if the
	// host is a container too. In cgroup v1 the destination is the root.
	name = "gabion-children"

	initialPIDNamespace = "pid:[4026531836]" // PROC_PID_INIT_INO
)

// Outside lists one destination directory for each hierarchy in which this process is not in the
// root cgroup. It is empty if there is no cgroup to leave.
type Outside []string

// FindOutside checks that this process can write to the host's cgroups. It changes nothing.
func FindOutside() (Outside, error) {
	if namespaceOf("/proc/self", "pid") != initialPIDNamespace && sharedWithHost("mnt") {
		return nil, errors.New("the host's processes are not visible")
	}
	var membership []byte
	var mounts []mountinfo.Mount
	err := onHost(func() (err error) {
		if membership, err = os.ReadFile("/proc/self/cgroup"); err == nil {
			mounts, err = mountinfo.Read(host + "/mountinfo")
		}
		return err
	})
	if err != nil && !errors.Is(err, mountinfo.ErrMalformed) {
		return nil, err
	}
	var outside Outside
	for _, m := range toLeave(string(membership), mounts) {
		dir := filepath.Join(host, "root", m.Point)
		if err := unix.Access(dir, unix.W_OK); err != nil {
			return nil, fmt.Errorf("%s: %w", dir, err)
		}
		if m.Type == "cgroup2" {
			dir = filepath.Join(dir, name)
		}
		outside = append(outside, dir)
	}
	return outside, nil
}

// toLeave returns the first mount of each hierarchy in which a process is below that mount's root.
// membership is the text of /proc/PID/cgroup. No runtime uses a hierarchy that is not mounted.
func toLeave(membership string, mounts []mountinfo.Mount) (list []mountinfo.Mount) {
	for line := range strings.Lines(membership) {
		fields := strings.SplitN(strings.TrimSuffix(line, "\n"), ":", 3) // id, controllers, path
		if len(fields) < 3 {
			continue
		}
		controller, _, _ := strings.Cut(fields[1], ",")
		i := slices.IndexFunc(mounts, func(m mountinfo.Mount) bool {
			if controller == "" {
				return m.Type == "cgroup2"
			}
			return m.Type == "cgroup" && slices.Contains(m.SuperOptions, controller)
		})
		if i >= 0 && mounts[i].Root != fields[2] {
			list = append(list, mounts[i])
		}
	}
	return list
}

// Move moves a process with all its threads. It creates the destination each time, because systemd
// may remove an empty cgroup.
func (o Outside) Move(pid int) error {
	return onHost(func() (failed error) {
		for _, dir := range o {
			err := os.Mkdir(dir, 0o755)
			if err == nil || errors.Is(err, fs.ErrExist) {
				err = os.WriteFile(filepath.Join(dir, "cgroup.procs"), []byte(strconv.Itoa(pid)), 0)
			}
			failed = errors.Join(failed, err)
		}
		return failed
	})
}

// onHost calls f in the host's cgroup namespace. With the mount option nsdelegate, which systemd
// sets, the kernel refuses a move to a cgroup outside the caller's namespace.
func onHost(f func() error) error {
	if sharedWithHost("cgroup") { // gabion-attachd.service forbids setns
		return f()
	}
	return namespace.Do("cgroup", func() error {
		if err := namespace.Enter(host + "/ns/cgroup"); err != nil {
			return fmt.Errorf("entering the host's cgroup namespace: %w", err)
		}
		return nil
	}, f)
}

func sharedWithHost(kind string) bool {
	return namespaceOf("/proc/thread-self", kind) == namespaceOf(host, kind)
}

// namespaceOf identifies a namespace of a process. It returns "" if that is not permitted.
func namespaceOf(process, kind string) string {
	id, _ := os.Readlink(process + "/ns/" + kind)
	return id
}
