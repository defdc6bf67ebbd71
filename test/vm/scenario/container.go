package scenario

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

func container() []lab.Scenario {
	return []lab.Scenario{{Name: "container-ends", Run: containerEnds, Timeout: 4 * time.Minute}}
}

// containerEnds: a plugin runs in a cgroup and a cgroup namespace, and is killed while a probe read,
// mkfs or an unmount waits for a dead server. Its cgroup must become removable, as a container
// runtime requires, and the next plugin must finish the call.
func containerEnds(t *lab.T) {
	const cgroup = "/sys/fs/cgroup/container"
	t.Sh("mount", "-o", "remount,nsdelegate", "/sys/fs/cgroup") // as systemd mounts it
	t.Cleanup(func() { _ = os.Remove(cgroup) })
	t.LoadDriver()
	s := t.Server(lab.Everywhere()...)
	p := t.PluginUnder("sh", "-ec", `mkdir -p "$0"; echo $$ >"$0/cgroup.procs"; exec unshare --cgroup "$@"`, cgroup)
	replace := func(during string) {
		s.Kill()
		p.Kill()
		t.Eventually(10*time.Second, "the cgroup is removed during "+during, func() bool { return os.Remove(cgroup) == nil })
		t.Eventually(10*time.Second, during+" is still blocked", childBlocked)
		s.Start()
		p.Start()
	}
	v := t.Volume(p, p, lab.VolumeSpec{Name: "v", Size: 32 << 20})
	v.Create()
	v.Publish()
	stageUntil := func(point, during string) {
		s.Arm(lab.Fault{Point: point, Match: v.ID, Hold: true})
		v.WhileStaging(func(<-chan error) {
			s.AwaitHit(point)
			replace(during)
		})
		t.TryUntil(time.Minute, "stage after "+during, v.TryStage)
	}

	stageUntil("disk.write", "mkfs")
	t.Check(os.WriteFile(filepath.Join(v.Staging(), "file"), []byte("cached"), 0o600), "writing without a sync")
	s.Kill()
	p.KillWhen("the unmount waits", func() bool {
		return !strings.Contains(lab.ReadText("/proc/self/mountinfo"), v.Staging())
	}, v.TryUnstage)
	replace("an unmount")
	t.TryUntil(time.Minute, "unstage", v.TryUnstage)

	// udev would open the new device too, and only the last close waits.
	t.Sh("udevadm", "control", "--stop-exec-queue")
	t.Cleanup(func() { _, _ = t.Try("udevadm", "control", "--start-exec-queue") })
	stageUntil("disk.read", "a probe read")
	if got := lab.ReadText(filepath.Join(v.Staging(), "file")); got != "cached" {
		t.Errorf("the interrupted unmount has left %q", got)
	}
	v.Down()
	if strings.Contains(p.Process().Log(), "from being replaced") {
		t.Errorf("the plugin has warned that its children are not isolated")
	}
}

// childBlocked reports whether a child of a plugin waits uninterruptibly outside its container.
func childBlocked() bool {
	for id := range strings.FieldsSeq(lab.ReadText("/sys/fs/cgroup/gabion-children/cgroup.threads")) {
		if pid, err := strconv.Atoi(id); err == nil && lab.Parked(pid) > 0 {
			return true
		}
	}
	return false
}
