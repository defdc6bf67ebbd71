package doctor

import (
	"cmp"
	"compress/gzip"
	"io"
	"io/fs"
	"os"
	"regexp"
	"strings"
)

// host reads a machine's configuration.
type host struct {
	own fs.FS // this process's root, for /proc and /sys
	// root is the root of process 1, for /etc, /boot and /lib/modules. In the node plugin's
	// container, which shares the host's processes, that is the host's root.
	root fs.FS

	config           string // the kernel's build configuration; empty if unknown
	builtIn, modules string // modules.builtin and modules.dep of the running kernel
}

func localHost() *host {
	own, root := os.DirFS("/"), os.DirFS("/proc/1/root")
	if !exists(root, "etc") {
		root = own
	}
	return newHost(own, root)
}

func newHost(own, root fs.FS) *host {
	release := text(own, "proc/sys/kernel/osrelease")
	h := &host{own: own, root: root, config: text(root, "boot/config-"+release)}
	h.builtIn, h.modules = text(root, "lib/modules/"+release+"/modules.builtin"), text(root, "lib/modules/"+release+"/modules.dep")
	if f, err := own.Open("proc/config.gz"); err == nil {
		defer f.Close()
		if z, err := gzip.NewReader(f); err == nil {
			if b, err := io.ReadAll(z); err == nil {
				h.config = string(b)
			}
		}
	}
	return h
}

// text returns a file's trimmed content, or "" if it cannot be read.
func text(dir fs.FS, name string) string {
	b, _ := fs.ReadFile(dir, name)
	return strings.TrimSpace(string(b))
}

func exists(dir fs.FS, name string) bool {
	_, err := fs.Stat(dir, name)
	return err == nil
}

// hasOption reports whether the kernel was built with an option set to y or m.
func (h *host) hasOption(option, value string) bool {
	return strings.Contains("\n"+h.config+"\n", "\n"+option+"="+value+"\n")
}

// availability is the state of a kernel module.
type availability int

const (
	unknown availability = iota
	absent
	loadable
	loaded // or built in
)

// module is a kernel module, and the option that builds it.
type module struct{ name, option string }

// availability finds a module without loading it.
func (h *host) availability(m module) availability {
	// File names have dashes or underscores, and sysfs has underscores.
	file := regexp.MustCompile(`(?m)^[^:\n]*/` + strings.NewReplacer("-", "[-_]", "_", "[-_]").Replace(m.name) + `\.ko`)
	switch {
	case exists(h.own, "sys/module/"+strings.ReplaceAll(m.name, "-", "_")), file.MatchString(h.builtIn), h.hasOption(m.option, "y"):
		return loaded
	case file.MatchString(h.modules), h.modules == "" && h.hasOption(m.option, "m"):
		return loadable
	case h.modules != "", h.config != "":
		return absent
	}
	return unknown
}

var (
	lvmComment      = regexp.MustCompile(`(?m)^((?:[^"#\n]|"[^"\n]*")*)#.*$`)
	lvmGlobalFilter = regexp.MustCompile(`\bglobal_filter\s*=\s*(\[(?:[^"\]]|"[^"]*")*\]|"[^"]*")`)
	lvmString       = regexp.MustCompile(`"([^"]*)"`)
	lvmNoDeviceFile = regexp.MustCompile(`\buse_devicesfile\s*=\s*0`)
)

const (
	// lvmFilter is the start of the global_filter that the manual gives.
	lvmFilter = `"r|^/dev/nbd|", "r|^/dev/loop|", "r|^/dev/mapper/gabion-|"`
	// lvmVolumeAlias is an example of the link that udev makes to any physical volume.
	lvmVolumeAlias = "/dev/disk/by-id/lvm-pv-uuid-UUID"
	// lvmMapping is an example of the name of a decrypted device.
	lvmMapping = "gabion-01234567-89ab-cdef-0123-456789abcdef-nbd#"
)

// lvmKinds lists the devices that expose a raw volume: the usual name first, then udev's aliases.
// # stands for a number.
var lvmKinds = []struct{ glob, names string }{
	{"/dev/nbd*", "/dev/nbd# /dev/block/43:#"},
	{"/dev/loop*", "/dev/loop# /dev/block/7:#"},
	{"/dev/mapper/gabion-*", "/dev/mapper/" + lvmMapping + " /dev/dm-# /dev/block/253:# /dev/disk/by-id/dm-name-" + lvmMapping},
}

// lvm checks that the host's LVM ignores the content of raw volumes. It reads the configuration
// itself, because LVM's commands may open every device.
func (h *host) lvm() []Finding {
	if !exists(h.root, "etc/lvm/lvm.conf") && !exists(h.root, "usr/sbin/lvm") && !exists(h.root, "sbin/lvm") {
		return ok("not installed")
	}
	config := lvmComment.ReplaceAllString(text(h.root, "etc/lvm/lvm.conf")+"\n"+text(h.root, "etc/lvm/lvmlocal.conf"), "$1")
	if exists(h.root, "etc/lvm/devices/system.devices") && !lvmNoDeviceFile.MatchString(config) {
		return ok("it scans only the devices in system.devices")
	}
	var scanned []string
	alias := ""
	for _, kind := range lvmKinds {
		for _, number := range []string{"0", "249"} {
			names := strings.Fields(strings.ReplaceAll(kind.names, "#", number) + " " + lvmVolumeAlias)
			by, accepted := lvmAccepts(config, names)
			if !accepted {
				continue
			}
			scanned = append(scanned, kind.glob)
			if by != "" && by != names[0] {
				alias = cmp.Or(alias, by)
			}
			break
		}
	}
	if len(scanned) == 0 {
		return ok("global_filter rejects nbd, loop and decrypted devices")
	}
	remedy := "put " + lvmFilter + " first in global_filter, in the devices section of /etc/lvm/lvm.conf"
	if alias != "" {
		remedy += `, and remove or narrow the patterns that accept aliases such as ` + alias + `, for example "a|.*|"`
	}
	return found(Warning, "it scans "+strings.Join(scanned, " and ")+", and can activate the content of a raw volume, which prevents unstaging", remedy)
}

// lvmAccepts reports whether LVM scans a device with these names, and which name is accepted, if
// any. One accepted name outweighs all rejected ones, and a device that matches nothing is scanned.
func lvmAccepts(config string, names []string) (by string, accepted bool) {
	rejected := false
	for _, name := range names {
		accepts, matched := lvmMatch(config, name)
		if matched && accepts {
			return name, true
		}
		rejected = rejected || matched
	}
	return "", !rejected
}

// lvmMatch applies the last global_filter of a configuration without comments to one name. The
// first pattern that matches decides.
func lvmMatch(config, name string) (accepts, matched bool) {
	filters := lvmGlobalFilter.FindAllStringSubmatch(config, -1)
	if filters == nil {
		return false, false
	}
	for _, quoted := range lvmString.FindAllStringSubmatch(filters[len(filters)-1][1], -1) {
		pattern := quoted[1] // a or r, and a regular expression between two delimiters
		if len(pattern) < 3 {
			continue
		}
		if matches, _ := regexp.MatchString(pattern[2:len(pattern)-1], name); matches {
			return pattern[0] != 'r', true
		}
	}
	return false, false
}
