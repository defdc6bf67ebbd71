package doctor

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// minOpenFiles is the limit below which a server admits fewer new connections at once.
const minOpenFiles = 32768

// processChecks returns the checks of this process's limits. It hardens the process at once,
// because that must happen on the main thread.
func processChecks(c Config) (checks []check) {
	harden := c.Tuning.HardenRunner
	if c.Server {
		harden = c.Tuning.Harden
		checks = append(checks, check{name: "open-files", run: openFiles})
	}
	if harden == nil {
		return checks
	}
	var findings []Finding
	for _, err := range harden() {
		findings = append(findings, explain(Warning, "the daemon is unprotected: "+err.Error(), "use Linux 5.6 or later, with a writable /proc")...)
	}
	return append(checks, check{name: "memory", run: func() []Finding {
		return orOK(findings, "the daemon can lock its memory and avoid write-back deadlocks")
	}})
}

func openFiles() []Finding {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return found(Skipped, err.Error(), "check ulimit -Hn")
	}
	// Go raises the soft limit to the hard one.
	message := fmt.Sprintf("the hard limit is %d", limit.Max)
	if limit.Max < minOpenFiles {
		return found(Warning, message+"; a server needs files for each connection and open volume",
			fmt.Sprintf("raise it to at least %d (LimitNOFILE in a systemd unit)", minOpenFiles))
	}
	return ok(message)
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
