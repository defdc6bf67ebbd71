package rescue

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/mountinfo"
)

// doubtMount says why the files in a directory may lack flushed writes, or returns "". After a
// power cut, such writes can be in the file system's log alone.
func doubtMount(path string) string {
	mounts, err := mountinfo.Read("/proc/self/mountinfo")
	if err != nil {
		return fmt.Sprintf("%s (%v): check that /proc is mounted", unknownMount, err)
	}
	id, err := mountID(path)
	if err != nil {
		return fmt.Sprintf("%s (%v)", unknownMount, err)
	}
	return doubtIn(mounts, id)
}

const unknownMount = "is on an unknown mount, whose log may not be replayed"

// mountID returns the id of a file's mount. statx has it only since Linux 5.8, and a seccomp filter
// may refuse that call.
func mountID(path string) (int, error) {
	f, err := os.OpenFile(path, unix.O_PATH, 0)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	name := fmt.Sprintf("/proc/self/fdinfo/%d", f.Fd())
	info, err := os.ReadFile(name)
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(info)) {
		if id, ok := strings.CutPrefix(line, "mnt_id:"); ok {
			return strconv.Atoi(strings.TrimSpace(id))
		}
	}
	return 0, fmt.Errorf("%w: %s has no mnt_id", block.ErrUnsupported, name)
}

// doubtIn is doubtMount for the mount with that id.
func doubtIn(mounts []mountinfo.Mount, id int) string {
	i := slices.IndexFunc(mounts, func(m mountinfo.Mount) bool { return m.ID == id })
	if i < 0 {
		return unknownMount + ": run the command where the disk was mounted, and not in a chroot"
	}
	for _, option := range mounts[i].SuperOptions {
		// btrfs has lists such as rescue=usebackuproot:nologreplay.
		for word := range strings.SplitSeq(strings.TrimPrefix(option, "rescue="), ":") {
			if slices.Contains([]string{"norecovery", "noload", "nologreplay", "disable_roll_forward"}, word) {
				return "is mounted with " + word + ", which hides the flushed writes in its log: mount it, or a writable copy, without that option"
			}
		}
	}
	return ""
}
