package rawdisk

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const maxSerial = 80 // bytes

// Hardware tells an operator which drive a disk is.
type Hardware struct {
	Device string `json:"device,omitempty"` // such as /dev/sdb
	Alias  string `json:"alias,omitempty"`  // its listed name in /dev/disk, if any
	Serial string `json:"serial,omitempty"`
}

// HardwareOf describes the block device with a number. It reads only sysfs.
func HardwareOf(number uint64) Hardware {
	h := New("", "")
	sys, err := h.sysfsOf(number)
	if err != nil {
		return Hardware{}
	}
	return h.hardware(device{sys: sys}, nil)
}

// hardware uses those of the names that mean the device now.
func (h *Host) hardware(d device, names []string) Hardware {
	found := Hardware{Device: h.node(d.name()), Serial: d.serial()}
	for _, name := range slices.Backward(names) {
		switch {
		case !h.means(name, d):
		case strings.HasPrefix(name, h.dev+"/disk/"):
			found.Alias = name
		default:
			found.Device = name
		}
	}
	return found
}

// observe records the device that a file system is on.
func (h *Host) observe(f *fileSystem, sys string) {
	d := device{sys: sys}
	f.Seen, f.Pin = h.hardware(d, f.Names), d.pin()
}

// serial returns the number on the drive's label or, failing that, another identifier.
func (d device) serial() string {
	if d.attribute("partition") != "" {
		d.sys = filepath.Dir(d.sys)
	}
	page, _ := os.ReadFile(filepath.Join(d.sys, "device/vpd_pg80"))
	_, file := filepath.Split(d.attribute("loop/backing_file"))
	for _, s := range []string{
		d.attribute("device/serial"), d.attribute("serial"), string(page[min(4, len(page)):]), // NVMe, virtio, SCSI and SATA
		d.attribute("wwid"), d.attribute("device/wwid"), d.attribute("dm/uuid"), d.attribute("md/uuid"), file,
	} {
		if word := strings.Join(strings.FieldsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' }), "_"); word != "" {
			return word[:min(len(word), maxSerial)]
		}
	}
	return ""
}
