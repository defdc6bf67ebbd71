package doctor

import (
	"cmp"
	"regexp"
	"strings"
)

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
