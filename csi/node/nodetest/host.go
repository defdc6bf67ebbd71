package nodetest

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
)

// Host is one machine. Safe for concurrent use.
type Host struct {
	mu      sync.Mutex
	devices []*device
	disks   map[block.VolumeID]*Disk // volume content, which outlives attachments
	table   mount.Table
	nextID  int

	open     map[mount.Number]int // the plugin's open count per device
	busy     map[string]bool      // mount points with open files
	held     map[block.VolumeID]bool
	broken   []string // invariant violations
	formats  int
	checks   int
	largest  int64 // cap on the size that the kernel reports; 0: none
	attaches int
	parked   int // blocked usage queries
}

type device struct {
	node.Device
	gone bool // removed from the kernel, but possibly still mounted
}

// Disk is the simulated content of a volume.
type Disk struct {
	Type       string // blkid's name; empty if there is no signature
	Data       bool   // a user may have written
	Size       int64  // of the file system
	Unreadable bool
	ReadOnly   bool // the file system has turned read-only after an error
	Hidden     bool // with ReadOnly: the mount table does not show it
	Damaged    bool // needs manual repair
	Dirty      bool // its journal is to be replayed
	Errors     int64
	Silent     chan struct{}
	Stopped    bool       // the file system was shut down by an error
	NoUsage    bool       // usage queries fail with a generic I/O error
	Dying      bool       // servers stop answering at unmount, which blocks until the device fails
	Unmounted  node.State // the device's state at the last unmount
}

// NewHost returns a machine without devices.
func NewHost() *Host {
	return &Host{disks: map[block.VolumeID]*Disk{}, open: map[mount.Number]int{}, busy: map[string]bool{}, held: map[block.VolumeID]bool{}, nextID: 100}
}

// Do modifies a volume's content.
func (h *Host) Do(id block.VolumeID, change func(*Disk)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	change(h.disk(id))
}

func (h *Host) disk(id block.VolumeID) *Disk {
	if h.disks[id] == nil {
		h.disks[id] = &Disk{}
	}
	return h.disks[id]
}

// Busy sets whether a process has files open below a mount point.
func (h *Host) Busy(point string, busy bool) { h.mu.Lock(); defer h.mu.Unlock(); h.busy[point] = busy }

// Hold sets whether another process keeps a volume's device open.
func (h *Host) Hold(id block.VolumeID, held bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.held[id] = held
}

// Delay caps the device sizes that the kernel reports. 0 removes the cap.
func (h *Host) Delay(most int64) { h.mu.Lock(); defer h.mu.Unlock(); h.largest = most }

// Counts returns the number of devices created, mkfs runs and fsck runs.
func (h *Host) Counts() (attaches, formats, checks int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.attaches, h.formats, h.checks
}

// Parked returns the number of blocked usage queries.
func (h *Host) Parked() int { h.mu.Lock(); defer h.mu.Unlock(); return h.parked }

func (h *Host) park(n int) { h.mu.Lock(); defer h.mu.Unlock(); h.parked += n }

// Table is the mount table.
func (h *Host) Table() mount.Table {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.table)
}

// SetTable modifies the mount table, as an external program would.
func (h *Host) SetTable(change func(mount.Table) mount.Table) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.table = change(h.table)
}

// SetDevice modifies the kernel state of a volume's device.
func (h *Host) SetDevice(id block.VolumeID, change func(*node.Device)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if d := h.device(id); d != nil {
		change(&d.Device)
	}
}

// Lose removes a device and leaves its mounts, like a forced disconnect.
func (h *Host) Lose(id block.VolumeID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.remove(id)
}

func (h *Host) remove(id block.VolumeID) {
	for _, d := range h.devices {
		if d.Volume == id && !d.gone {
			d.gone = true
			for i, e := range h.table {
				if e.Node == d.Number {
					h.table[i].Root += "//deleted"
				}
			}
		}
	}
}

func (h *Host) device(id block.VolumeID) *device {
	for _, d := range h.devices {
		if d.Volume == id && !d.gone {
			return d
		}
	}
	return nil
}

// numbered is the device that has a number, or nil.
func (h *Host) numbered(n mount.Number) *device {
	for _, d := range h.devices {
		if d.Number == n && !d.gone {
			return d
		}
	}
	return nil
}

// free returns the lowest unused number. A removed device keeps its number while mounted or open.
func (h *Host) free() uint32 {
	for n := uint32(0); ; n++ {
		taken := slices.ContainsFunc(h.devices, func(d *device) bool {
			return d.Number.Minor == n && (!d.gone || len(h.table.FileSystemOf(d.Number)) > 0 || h.open[d.Number] > 0)
		})
		if !taken {
			return n
		}
	}
}

// Residue lists the remaining devices and mounts.
func (h *Host) Residue() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	var list []string
	for _, d := range h.devices {
		if !d.gone {
			list = append(list, "device "+d.Path)
		}
	}
	for _, p := range h.table.Points() {
		list = append(list, "mount "+p)
	}
	return strings.Join(list, ", ")
}

// Broken lists the invariant violations so far, such as formatting data or checking a mounted file
// system.
func (h *Host) Broken() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.broken)
}

func (h *Host) breaks(format string, args ...any) {
	h.broken = append(h.broken, fmt.Sprintf(format, args...))
}

// byPath returns the device whose node a path is, by name or by mount.
func (h *Host) byPath(path string) *device {
	e, mounted := h.table.At(path)
	for _, d := range h.devices {
		if !d.gone && (d.Path == path || mounted && e.Node == d.Number) {
			return d
		}
	}
	return nil
}

// add adds a mount. Its mount point must exist.
func (h *Host) add(e mount.Entry) error {
	if _, err := os.Lstat(e.Point); err != nil {
		return fmt.Errorf("%w: mount at %s: %w", block.ErrNotFound, e.Point, err)
	}
	h.nextID++
	e.ID, e.Parent = h.nextID, 1
	if below, ok := h.table.At(e.Point); ok {
		e.Parent = below.ID
	}
	h.table = append(h.table, e)
	return nil
}
