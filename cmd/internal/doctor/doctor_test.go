package doctor

import (
	"slices"
	"strings"
	"testing"
	"testing/fstest"
	"testing/synctest"

	"github.com/gabion-storage/gabion/nbd/kernel"
)

type files = map[string]string

func fakeHost(content files) *host {
	root := fstest.MapFS{"proc/sys/kernel/osrelease": {Data: []byte("6.1\n")}}
	for name, text := range content {
		root[name] = &fstest.MapFile{Data: []byte(text)}
	}
	return newHost(root, root)
}

// finding runs the check with a name and an object, which must have one finding.
func finding(t *testing.T, checks []check, name, object string) Finding {
	t.Helper()
	checks = slices.DeleteFunc(checks, func(c check) bool { return c.name != name || c.object != object })
	all, err := runAll(t.Context(), checks, checkTimeout)
	if err != nil || len(all) != 1 || (all[0].Status == OK) != (all[0].Remedy == "") {
		t.Fatalf("%s %s: %+v, %v", name, object, all, err)
	}
	return all[0]
}

func TestModules(t *testing.T) {
	const config, dep, builtIn = "boot/config-6.1", "lib/modules/6.1/modules.dep", "lib/modules/6.1/modules.builtin"
	for _, c := range []struct {
		module string
		host   files
		want   Status
	}{
		{"nbd", files{"sys/module/nbd/refcnt": "0"}, OK},
		{"nbd", files{config: "CONFIG_BLK_DEV_NBD=y"}, OK},
		{"nbd", files{dep: "kernel/drivers/block/nbd.ko.xz:"}, Error}, // it does not load itself
		{"tcp_diag", files{builtIn: "kernel/net/ipv4/tcp_diag.ko"}, OK},
		{"tcp_diag", files{config: "# CONFIG_INET_TCP_DIAG is not set"}, Error},
		{"dm-snapshot", files{"sys/module/dm_snapshot/refcnt": "0"}, OK},
		{"dm-snapshot", files{dep: "kernel/drivers/md/dm-snapshot.ko: kernel/drivers/md/dm-mod.ko"}, OK},
		{"tls", files{config: "CONFIG_TLS=m"}, OK},
		{"tls", files{config: "CONFIG_TLS=m", dep: "kernel/a.ko: kernel/tls.ko\nkernel/ktls.ko:"}, Warning}, // built, but not installed
		{"tls", nil, Skipped},
	} {
		if f := finding(t, fakeHost(c.host).moduleChecks(), "module", c.module); f.Status != c.want {
			t.Errorf("%s with %q: %+v, want %s", c.module, c.host, f, c.want)
		}
	}
}

// Trying SOCK_DESTROY would load tcp_diag, so without it the kernel's configuration decides.
func TestSocketDestroyWithoutItsModule(t *testing.T) {
	for config, want := range map[string]Status{"CONFIG_INET_DIAG_DESTROY=y": OK, "CONFIG_INET_TCP_DIAG=m": Error, "": Skipped} {
		if f := finding(t, fakeHost(files{"boot/config-6.1": config}).driverChecks(kernel.NewLinux()), "socket-destroy", ""); f.Status != want {
			t.Errorf("%q: %+v, want %s", config, f, want)
		}
	}
}

func TestMissingTools(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	for name, want := range map[string]Status{"util-linux": Error, "mount": Error, "xfsprogs": Warning} {
		if f := finding(t, toolChecks(), "tools", name); f.Status != want || !strings.Contains(f.Remedy, "install "+name) {
			t.Errorf("%+v, want %s", f, want)
		}
	}
}

func TestHungCheckDoesNotStopTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		defer close(release)
		all, err := runAll(t.Context(), []check{
			{name: "hung", run: func() []Finding { <-release; return nil }},
			{name: "next", run: fakeHost(files{"proc/sys/kernel/hung_task_panic": "1"}).hungTaskPanic},
		}, checkTimeout)
		if err != nil || len(all) != 2 || all[0].Status != Error || all[1].Status != Warning {
			t.Errorf("%+v, %v", all, err)
		}
	})
}

func TestLVMRemedyNamesAnAcceptedAlias(t *testing.T) {
	got := fakeHost(files{"etc/lvm/lvm.conf": `global_filter = [ ` + lvmFilter + `, "a|.*|" ]`}).lvm()[0]
	if !strings.Contains(got.Remedy, "aliases such as /dev/block/43:0") {
		t.Errorf("%+v", got)
	}
}

func FuzzLVM(f *testing.F) {
	const conf, devices = "etc/lvm/lvm.conf", "etc/lvm/devices/system.devices"
	const documented = `global_filter = [ "r|^/dev/nbd|", "r|^/dev/loop|", "r|^/dev/mapper/gabion-|" ]`
	for _, c := range []struct {
		host files
		want Status
	}{
		{nil, OK},
		{files{"usr/sbin/lvm": ""}, Warning},
		{files{conf: "devices {\n\t" + documented + " # for Gabion\n}"}, OK},
		{files{conf: "devices {\n\t# " + documented + "\n}"}, Warning},
		{files{conf: `global_filter = [ "r|^/dev/nbd|" ]`}, Warning},
		{files{conf: `global_filter = [ "a|.*|", "r|^/dev/nbd|", "r|^/dev/loop|" ]`}, Warning},
		{files{conf: "global_filter=[\"a#^/dev/sd[a-z]#\", # disks\n \"r/.*/\"]"}, OK},
		{files{conf: documented, "etc/lvm/lvmlocal.conf": `global_filter = "a|.*|"`}, Warning},
		{files{conf: `global_filter = [ "r|^/dev/nbd|", "r|^/dev/loop|" ]`}, Warning},
		{files{conf: `global_filter = [ ` + lvmFilter + `, "a|.*|" ]`}, Warning},
		{files{conf: `global_filter = [ ` + lvmFilter + `, "a|^/dev/disk/by-id/|", "r|.*|" ]`}, Warning},
		{files{conf: `global_filter = [ ` + lvmFilter + `, "a|^/dev/disk/by-id/wwn-|" ]`}, OK},
		{files{conf: "", devices: ""}, OK},
		{files{conf: "use_devicesfile = 0", devices: ""}, Warning},
	} {
		if got := fakeHost(c.host).lvm()[0]; got.Status != c.want {
			f.Errorf("%q: %+v, want %s", c.host, got, c.want)
		}
		f.Add(c.host[conf])
	}
	f.Fuzz(func(t *testing.T, config string) {
		if got := fakeHost(files{conf: config}).lvm()[0]; got.Status == OK && !strings.Contains(config, "global_filter") {
			t.Errorf("%q counts as a filter", config)
		}
	})
}
