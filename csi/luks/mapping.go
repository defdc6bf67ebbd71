package luks

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
)

const (
	sysBlock = "/sys/block"
	// busyTimeout is how long a removal waits for short-lived readers, such as udev.
	busyTimeout  = 3 * time.Second
	busyInterval = 100 * time.Millisecond
)

// mapping is a volume's dm-crypt device. Finding one reads only sysfs, so it never waits for I/O.
type mapping struct {
	name   string
	device string // such as dm-3
	number mount.Number
	size   int64 // bytes; 0 if its creation was interrupted
}

func namePrefix(id block.VolumeID) string { return "gabion-" + id.String() + "-" }

// nameOver returns the name of the mapping over an NBD device.
func nameOver(d node.Device) string { return namePrefix(d.Volume) + filepath.Base(d.Path) }

// mappingOver returns the complete mapping over an NBD device.
func mappingOver(d node.Device) (mapping, bool) {
	for _, m := range mappingsIn(filepath.Join(sysBlock, filepath.Base(d.Path), "holders"), d.Volume) {
		if m.size > 0 {
			return m, true
		}
	}
	return mapping{}, false
}

// mappingsIn returns a volume's mappings among the devices that a sysfs directory lists.
func mappingsIn(dir string, id block.VolumeID) (list []mapping) {
	devices, _ := filepath.Glob(filepath.Join(dir, "dm-*")) // fails only for a malformed pattern
	for _, path := range devices {
		m := mapping{device: filepath.Base(path)}
		if m.name = m.attribute("dm/name"); !strings.HasPrefix(m.name, namePrefix(id)) {
			continue
		}
		_, err := fmt.Sscanf(m.attribute("dev")+" "+m.attribute("size"), "%d:%d %d", &m.number.Major, &m.number.Minor, &m.size)
		if err == nil {
			m.size *= sectorSize
			list = append(list, m)
		}
	}
	return list
}

// attribute returns "" if the device has disappeared.
func (m mapping) attribute(name string) string {
	b, _ := os.ReadFile(filepath.Join(sysBlock, m.device, name))
	return strings.TrimSpace(string(b))
}

func (m mapping) path() string { return "/dev/" + m.device }

// grow makes the mapping fill its NBD device.
func (m mapping) grow() error {
	_, err := command{tool: "cryptsetup", args: []string{"resize", "--disable-keyring", noRepair, m.name}}.run()
	return err
}

// remove removes the mapping, and with it the key. ErrInUse: it is open, and remains.
func (m mapping) remove() error {
	for end := time.Now().Add(busyTimeout); ; time.Sleep(busyInterval) {
		err := m.dmsetup("remove")
		if err == nil || !strings.Contains(err.Error(), "Device or resource busy") { // dmsetup has one exit code
			return err
		}
		if time.Now().After(end) {
			return fmt.Errorf("%w: its decrypted device %s is still open: stop the process that uses it", block.ErrInUse, m.path())
		}
	}
}

// removeAtLastClose makes the kernel remove the mapping as soon as it is unused.
func (m mapping) removeAtLastClose() error { return m.dmsetup("remove", "--deferred") }

// removeTableless frees a name that cryptsetup was killed just after reserving. Sysfs does not show
// such a mapping. Errors are ignored: if the name stays taken, open fails.
func removeTableless(name string) {
	_, _ = command{tool: "dmsetup", args: []string{"remove", name}}.run()
}

// dmsetup runs dmsetup on the mapping. It succeeds if the mapping has disappeared.
func (m mapping) dmsetup(args ...string) error {
	_, err := command{tool: "dmsetup", args: append(args, m.name)}.run()
	if m.attribute("dm/name") != m.name {
		return nil
	}
	return err
}
