package doctor

import (
	"regexp"
	"strings"
)

var (
	lvmComment      = regexp.MustCompile(`(?m)^((?:[^"#\n]|"[^"\n]*")*)#.*$`)
	lvmGlobalFilter = regexp.MustCompile(`\bglobal_filter\s*=\s*(\[(?:[^"\]]|"[^"]*")*\]|"[^"]*")`)
	lvmString       = regexp.MustCompile(`"([^"]*)"`)
	lvmNoDeviceFile = regexp.MustCompile(`\buse_devicesfile\s*=\s*0`)
)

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
	for _, kind := range []string{"/dev/nbd", "/dev/loop"} {
		if lvmAccepts(config, kind+"0") || lvmAccepts(config, kind+"249") {
			scanned = append(scanned, kind+"*")
		}
	}
	if len(scanned) > 0 {
		return found(Warning, "it scans "+strings.Join(scanned, " and ")+", and can activate the content of a raw volume, which prevents unstaging",
			`put "r|^/dev/nbd|", "r|^/dev/loop|" first in global_filter, in the devices section of /etc/lvm/lvm.conf`)
	}
	return ok("global_filter rejects nbd and loop devices")
}

// lvmAccepts applies the last global_filter of a configuration without comments. The first pattern
// that matches decides, and a device that matches none is accepted.
func lvmAccepts(config, device string) bool {
	filters := lvmGlobalFilter.FindAllStringSubmatch(config, -1)
	if filters == nil {
		return true
	}
	for _, quoted := range lvmString.FindAllStringSubmatch(filters[len(filters)-1][1], -1) {
		pattern := quoted[1] // a or r, and a regular expression between two delimiters
		if len(pattern) < 3 {
			continue
		}
		if matches, _ := regexp.MatchString(pattern[2:len(pattern)-1], device); matches {
			return pattern[0] != 'r'
		}
	}
	return true
}
