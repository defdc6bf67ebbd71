package doctor

import (
	"fmt"
	"os"
	"os/exec"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/cgroup"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// nodeChecks returns the checks of docs/install/hosts.md.
func (h *host) nodeChecks(state string) []check {
	checks := []check{{name: "privileges", run: privileges}}
	checks = append(checks, h.moduleChecks()...)
	checks = append(checks, h.driverChecks(kernel.NewLinux())...)
	checks = append(checks, toolChecks()...)
	return append(checks,
		check{"devices", "/dev", hostDevices},
		check{name: "pid-namespace", run: hostProcesses},
		check{name: "cgroups", run: hostCgroups},
		check{"state", state, func() []Finding { return clearedOnReboot(state) }},
		check{name: "hung-task-panic", run: h.hungTaskPanic},
		check{name: "lvm", run: h.lvm},
	)
}

var (
	nbdModule  = module{"nbd", "CONFIG_BLK_DEV_NBD"}
	diagModule = module{"tcp_diag", "CONFIG_INET_TCP_DIAG"}
	tlsModule  = module{"tls", "CONFIG_TLS"}
)

func (h *host) moduleChecks() (checks []check) {
	for _, m := range []struct {
		module
		ifAbsent Status
		purpose  string
	}{
		{nbdModule, Error, "attaching volumes"},
		{diagModule, Error, "reconnecting devices"},
		{tlsModule, Warning, "attaching volumes over TLS"},
		{module{"gcm", "CONFIG_CRYPTO_GCM"}, Warning, "TLS between machines with AES instructions"},
		{module{"chacha20poly1305", "CONFIG_CRYPTO_CHACHA20POLY1305"}, Warning, "TLS without AES instructions"},
		{module{"ext4", "CONFIG_EXT4_FS"}, Warning, "mounting ext4 volumes"},
		{module{"xfs", "CONFIG_XFS_FS"}, Warning, "mounting XFS volumes"},
		{module{"loop", "CONFIG_BLK_DEV_LOOP"}, Warning, "raw and read-only volumes"},
		{module{"dm-snapshot", "CONFIG_DM_SNAPSHOT"}, Warning, "mounting read-only clones of volumes in use"},
		{module{"dm-crypt", "CONFIG_DM_CRYPT"}, Warning, "encrypted volumes"},
		{module{"xts", "CONFIG_CRYPTO_XTS"}, Warning, "encrypted volumes"},
	} {
		checks = append(checks, check{"module", m.name, func() []Finding {
			switch a := h.availability(m.module); {
			case a == loaded:
				return ok("loaded or built in")
			case a == absent:
				return found(m.ifAbsent, "the kernel lacks it; it is needed for "+m.purpose,
					"install the kernel's package of extra modules, or use a kernel with "+m.option)
			case m.module == nbdModule:
				return found(Error, "not loaded", "run modprobe nbd nbds_max=0 max_part=0, also at boot; the Helm chart does this by default")
			case a == loadable:
				return ok("installed; loaded on first use")
			}
			return found(Skipped, "not listed as loaded, and neither the kernel's modules nor its configuration can be read",
				"run modprobe "+m.name+" on the host; it is needed for "+m.purpose)
		}})
	}
	return checks
}

// driverChecks returns the checks that the plugin makes at its start, except those that would load
// a module.
func (h *host) driverChecks(k *kernel.Linux) (checks []check) {
	modules := map[string]module{nbdModule.name: nbdModule, diagModule.name: diagModule, tlsModule.name: tlsModule}
	for _, r := range k.Requirements() {
		checks = append(checks, check{name: r.Name, run: func() []Finding {
			if m, needed := modules[r.Module]; needed && h.availability(m) != loaded {
				return h.untested(m, "the module "+m.name+" is not loaded", "load it, and run this again")
			}
			if r.Module == diagModule.name && !capable(unix.CAP_NET_ADMIN) {
				return h.untested(diagModule, "the test needs CAP_NET_ADMIN", "run this as root")
			}
			defer k.Close()
			advice, err := r.Test()
			if err != nil {
				return explain(Error, err.Error(), "use a kernel that meets docs/install/hosts.md")
			}
			var findings []Finding
			for _, a := range advice {
				findings = append(findings, explain(Warning, a, "see docs/install/hosts.md")...)
			}
			return orOK(findings, r.Met)
		}})
	}
	return checks
}

// untested reports on a module's requirement that cannot be tried. The kernel's configuration may
// still decide it.
func (h *host) untested(m module, why, remedy string) []Finding {
	const destroy = "CONFIG_INET_DIAG_DESTROY"
	switch {
	case m != diagModule || h.config == "":
		return found(Skipped, why, remedy)
	case h.hasOption(destroy, "y"):
		return ok("the kernel has " + destroy)
	}
	return found(Error, "the kernel was built without "+destroy+", so devices cannot reconnect", "use a kernel that has this option")
}

func orOK(findings []Finding, message string) []Finding {
	if len(findings) == 0 {
		return ok(message)
	}
	return findings
}

func toolChecks() (checks []check) {
	for _, p := range []struct {
		name     string // in Debian
		tools    []string
		ifAbsent Status
		purpose  string
	}{
		{"util-linux", []string{"blkid", "blockdev"}, Error, "all volumes"},
		{"mount", []string{"mount", "umount"}, Error, "all volumes"},
		{"e2fsprogs", []string{"mkfs.ext4", "e2fsck", "resize2fs"}, Warning, "ext4 volumes"},
		{"xfsprogs", []string{"mkfs.xfs", "xfs_growfs"}, Warning, "XFS volumes"},
		{"cryptsetup-bin", []string{"cryptsetup"}, Warning, "encrypted volumes"},
		{"dmsetup", []string{"dmsetup"}, Warning, "encrypted volumes"},
	} {
		checks = append(checks, check{"tools", p.name, func() []Finding {
			var missing []string
			for _, tool := range p.tools {
				if _, err := exec.LookPath(tool); err != nil {
					missing = append(missing, tool)
				}
			}
			if len(missing) > 0 {
				return found(p.ifAbsent, fmt.Sprintf("PATH lacks %s, needed for %s", strings.Join(missing, ", "), p.purpose),
					"install "+p.name+", unless the plugin runs from Gabion's image, which has it")
			}
			return ok(strings.Join(p.tools, ", "))
		}})
	}
	return checks
}

func hostDevices() []Finding {
	table, err := mount.NewLinux().Table()
	if err != nil {
		return found(Skipped, err.Error(), "mount /proc")
	}
	if e, _ := table.At("/dev"); e.Type != "devtmpfs" || e.ReadOnly {
		return found(Error, "it is not a writable devtmpfs, so new devices do not appear in it", "mount the host's /dev into the container")
	}
	return ok("the host's devtmpfs")
}

func hostProcesses() []Finding {
	const initial = "pid:[4026531836]" // PROC_PID_INIT_INO
	if namespace, _ := os.Readlink("/proc/self/ns/pid"); namespace != initial {
		return found(Warning, "this is not the host's PID namespace, so an unmount that waits for a server can block the container's restart",
			"run the plugin with hostPID: true")
	}
	return ok("the host's")
}

func hostCgroups() []Finding {
	if _, err := cgroup.FindOutside(); err != nil {
		return found(Warning, "child processes cannot leave this cgroup, so blocked I/O can keep the plugin from being replaced: "+err.Error(),
			"run it as root on the host, or in a privileged container with hostPID: true")
	}
	return ok("blocked child processes cannot delay a restart")
}

func clearedOnReboot(state string) []Finding {
	var st unix.Statfs_t
	if err := unix.Statfs(nearestExisting(state), &st); err != nil {
		return found(Skipped, err.Error(), "run this as root")
	}
	if st.Type != unix.TMPFS_MAGIC {
		return found(Warning, "it is not on a tmpfs, so its tokens and device records can outlive a reboot", "use a directory below the host's /run")
	}
	return ok("a reboot clears it")
}

func (h *host) hungTaskPanic() []Finding {
	if v := text(h.own, "proc/sys/kernel/hung_task_panic"); v != "" && v != "0" {
		return found(Warning, "the kernel panics when a task hangs, as I/O does while no server answers", "run sysctl kernel.hung_task_panic=0, also at boot")
	}
	return ok("off")
}

func capable(capability uint) bool {
	var sets [2]unix.CapUserData
	err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &sets[0])
	return err == nil && sets[capability/32].Effective&(1<<(capability%32)) != 0
}

func privileges() []Finding {
	const remedy = "run the plugin, and this command, as root or in a privileged container"
	if os.Geteuid() != 0 {
		return found(Error, "this process is not root", remedy)
	}
	var findings []Finding
	var names []string
	for _, c := range []struct {
		number        uint
		name, purpose string
		ifAbsent      Status
	}{
		{unix.CAP_SYS_ADMIN, "CAP_SYS_ADMIN", "attaching and mounting volumes", Error},
		{unix.CAP_NET_ADMIN, "CAP_NET_ADMIN", "reconnecting devices", Error},
		{unix.CAP_SYS_RESOURCE, "CAP_SYS_RESOURCE", "expanding ext4", Warning},
		{unix.CAP_MKNOD, "CAP_MKNOD", "publishing raw volumes read-only", Warning},
	} {
		if names = append(names, c.name); !capable(c.number) {
			findings = append(findings, found(c.ifAbsent, "this process lacks "+c.name+", needed for "+c.purpose, remedy)...)
		}
	}
	return orOK(findings, "root, with "+strings.Join(names, ", "))
}
