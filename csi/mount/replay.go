package mount

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	// layerPrefix starts the name of a replay layer. See the package documentation.
	layerPrefix = "gabion-replay_"
	// layerLimit bounds the memory of one layer, in bytes. Only chunks that the replay changes use any.
	layerLimit = 1 << 30
	// layerChunk is the unit of copy-on-write, in sectors. The kernel also splits reads at this size.
	layerChunk = 32
)

// layerAt reports whether device n is a replay layer, and of which device. It reads only sysfs.
func layerAt(n Number) (view, bool) {
	b, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%s/dm/name", n))
	if err != nil {
		return view{}, false
	}
	return parseName(layerPrefix, strings.TrimSpace(string(b)))
}

// openReplayed replays the journal of a read-only device on a new layer, and creates a detached
// mount of the layer, which is then read-only. It also returns the layer's path. After an error an
// incomplete layer may remain.
func openReplayed(f FileSystem) (fd int, path string, err error) {
	origin, err := NewLinux().Inspect(f.Device)
	if err != nil {
		return -1, "", err
	}
	l, err := createLayer(view{Volume: f.Volume, Of: origin.Number}, origin.Size)
	if err != nil {
		return -1, "", fmt.Errorf("%w: its journal must be replayed on a temporary device-mapper snapshot, which this node cannot create (%v): "+
			"load the modules on the node (modprobe dm-snapshot; modprobe loop), or %s", block.ErrPrecondition, err, replayElsewhere)
	}
	defer func() {
		_ = unix.Close(l.fd) // from here on, only the mount keeps the layer alive
		if err != nil {
			awaitRemoval(l.number)
		}
	}()
	f.Device = l.path
	// Even a read-only mount replays the journal if the device is writable.
	if err := discard(open(f, parameters(f))); err != nil {
		return -1, "", fmt.Errorf("cannot replay its journal on a temporary snapshot of at most %d MiB: %w; if this persists, %s", layerLimit>>20, err, replayElsewhere)
	}
	if err := unix.IoctlSetPointerInt(l.fd, unix.BLKROSET, 1); err != nil {
		return -1, "", fmt.Errorf("%w: making %s read-only: %w", block.ErrIO, l.path, err)
	}
	fd, err = open(f, parameters(f))
	return fd, l.path, err
}

const replayElsewhere = "mount the volume or its source for writing once, and unmount it before it is cloned or read"

// openLayer is a replay layer that the kernel removes at its last close.
type openLayer struct {
	fd     int
	number Number
	path   string
}

// createLayer creates and opens a writable snapshot of a device that keeps its changes in memory.
func createLayer(v view, size int64) (l openLayer, err error) {
	m, err := openMapper()
	if err != nil {
		return l, err
	}
	defer m.close()
	store, storePath, err := openStore(v)
	if err != nil {
		return l, err
	}
	defer unix.Close(store) // from here on, only the snapshot keeps the store alive
	var st unix.Stat_t
	if err := unix.Fstat(store, &st); err != nil {
		return l, fmt.Errorf("%s: %w", storePath, err)
	}
	name := v.named(layerPrefix)
	// N: the snapshot is not persistent, so the store has no header.
	if l.number, err = m.create(name, size>>9, "snapshot", fmt.Sprintf("%s %s N %d", v.Of, number(st.Rdev), layerChunk)); err != nil {
		return l, err
	}
	device, err := os.Readlink("/sys/dev/block/" + l.number.String())
	if err != nil {
		return l, err
	}
	l.path = filepath.Join("/dev", filepath.Base(device))
	if l.fd, err = unix.Open(l.path, unix.O_RDONLY|unix.O_CLOEXEC, 0); err != nil {
		return l, fmt.Errorf("%s: %w", l.path, err)
	}
	if err := m.remove(name, unix.DM_DEFERRED_REMOVE); err != nil {
		_ = unix.Close(l.fd)
		return l, fmt.Errorf("deferring the removal of %s: %w", l.path, err)
	}
	return l, nil
}

// awaitRemoval waits briefly until a closed layer has released the device below it. The kernel
// removes a layer asynchronously.
func awaitRemoval(layer Number) {
	briefly(func() bool { _, err := os.Stat("/sys/dev/block/" + layer.String()); return err != nil })
}

// lastMountOfLayer returns the layer that is mounted at point, if it is mounted nowhere else.
func lastMountOfLayer(point string) (Number, bool) {
	l := NewLinux()
	point, pathErr := l.Resolve(point)
	table, tableErr := l.Table()
	e, _ := table.At(point)
	if pathErr != nil || tableErr != nil || e.Layer == (Number{}) {
		return Number{}, false
	}
	return e.Layer, !slices.ContainsFunc(table, func(o Entry) bool { return o.Layer == e.Layer && o.ID != e.ID })
}

// openStore opens a new loop device over memory. The kernel frees both at the last close.
func openStore(v view) (fd int, path string, err error) {
	blockSize, err := attribute(v.Of, "queue/logical_block_size")
	if err != nil {
		return -1, "", err
	}
	memory, err := openMemory(v.named(layerPrefix))
	if err != nil {
		return -1, "", fmt.Errorf("creating a file on ramfs: %w", err)
	}
	defer unix.Close(memory)
	if err := unix.Ftruncate(memory, layerLimit); err != nil {
		return -1, "", fmt.Errorf("sizing the snapshot's memory: %w", err)
	}
	return configureLoop(unix.O_RDWR, &unix.LoopConfig{
		Fd: uint32(memory), Size: uint32(blockSize), Info: unix.LoopInfo64{Flags: unix.LO_FLAGS_AUTOCLEAR},
	})
}

// openMemory creates a file on a new, detached ramfs. Unlike a memfd, it is never swapped out.
func openMemory(name string) (int, error) {
	ctx, err := unix.Fsopen("ramfs", unix.FSOPEN_CLOEXEC)
	if err != nil {
		return -1, err
	}
	defer unix.Close(ctx)
	if err := unix.FsconfigCreate(ctx); err != nil {
		return -1, err
	}
	root, err := unix.Fsmount(ctx, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return -1, err
	}
	defer unix.Close(root) // from here on, only the file keeps the ramfs alive
	return unix.Openat(root, name, unix.O_RDWR|unix.O_CREAT|unix.O_EXCL|unix.O_CLOEXEC, 0o600)
}

// ReleaseLayers removes the replay layers of a volume that are not mounted here. ErrInUse: a
// process or another mount namespace still has one open; the kernel removes it at the last close.
func (l *Linux) ReleaseLayers(volume block.VolumeID) error {
	layers, err := layersOf(volume)
	if err != nil || len(layers) == 0 {
		return err
	}
	table, err := l.Table()
	if err != nil {
		return err
	}
	var unmounted []task
	for _, v := range layers {
		if !slices.ContainsFunc(table, func(e Entry) bool { return e.Number == v.Of && e.Layer != Number{} }) {
			unmounted = append(unmounted, task{Do: doReleaseLayer, View: v})
		}
	}
	return releaseAll(unmounted)
}

// layersOf lists a volume's layers, including incomplete ones. It does not load the driver.
func layersOf(volume block.VolumeID) (layers []view, err error) {
	if _, err := os.Stat(mapperDriver); err != nil {
		return nil, nil
	}
	var names []string
	m, err := openMapper()
	if err == nil {
		defer m.close()
		names, err = m.names()
	}
	// A process that cannot use the driver has created no layer.
	if err != nil && !errors.Is(err, os.ErrNotExist) && !errors.Is(err, os.ErrPermission) {
		return nil, fmt.Errorf("%w: listing device-mapper devices: %w", block.ErrIO, err)
	}
	for _, name := range names {
		if v, ok := parseName(layerPrefix, name); ok && v.Volume == volume {
			layers = append(layers, v)
		}
	}
	return layers, nil
}

// releaseLayer removes a layer, and waits briefly for short-lived readers.
func releaseLayer(v view) error {
	m, err := openMapper()
	if err != nil {
		return fmt.Errorf("%w: %w", block.ErrIO, err)
	}
	defer m.close()
	name := v.named(layerPrefix)
	err = whileBusy(func() error { return m.remove(name, 0) })
	if errors.Is(err, unix.EBUSY) {
		if err = m.remove(name, unix.DM_DEFERRED_REMOVE); err == nil {
			return fmt.Errorf("%w: its device-mapper snapshot %s is still open: stop the process that uses it", block.ErrInUse, name)
		}
	}
	if err != nil && !errors.Is(err, unix.ENXIO) {
		return fmt.Errorf("%w: removing the device-mapper snapshot %s: %w", block.ErrIO, name, err)
	}
	return nil
}

const (
	mapperControl = "/dev/mapper/control"
	// mapperDriver exists once the device-mapper driver is loaded.
	mapperDriver = "/sys/class/misc/device-mapper"
	// udevIgnore is a udev cookie with libdevmapper's flags DM_UDEV_DISABLE_*_RULES and
	// DM_UDEV_PRIMARY_SOURCE. The host's udev then neither scans the device nor links to it.
	udevIgnore = (0x0f | 0x40) << 16
)

// mapper is an open device-mapper control node. It uses the ioctls of <linux/dm-ioctl.h>, because
// dmsetup would outlive a killed caller and create its device late.
type mapper struct{ fd int }

func openMapper() (mapper, error) {
	fd, err := unix.Open(mapperControl, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return mapper{}, fmt.Errorf("%s: %w", mapperControl, err)
	}
	return mapper{fd}, nil
}

func (m mapper) close() { _ = unix.Close(m.fd) }

// call sends one request about the named device. payload is its input, or room for its output.
func (m mapper) call(request uintptr, name string, header unix.DmIoctl, payload []byte) (unix.DmIoctl, []byte, error) {
	header.Version = [3]uint32{unix.DM_VERSION_MAJOR}
	header.Data_start, header.Data_size = unix.SizeofDmIoctl, uint32(unix.SizeofDmIoctl+len(payload))
	copy(header.Name[:unix.DM_NAME_LEN-1], name)
	message, err := binary.Append(nil, binary.NativeEndian, header)
	if err != nil {
		return header, nil, err
	}
	message = append(message, payload...)
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(m.fd), request, uintptr(unsafe.Pointer(&message[0]))); errno != 0 {
		return header, nil, errno
	}
	_, err = binary.Decode(message, binary.NativeEndian, &header)
	return header, message[unix.SizeofDmIoctl:], err
}

// create creates and activates a device with a single target. After an error the name may remain.
func (m mapper) create(name string, sectors int64, target, parameters string) (Number, error) {
	spec := unix.DmTargetSpec{Length: uint64(sectors)}
	copy(spec.Target_type[:], target)
	table, err := binary.Append(nil, binary.NativeEndian, spec)
	if err != nil {
		return Number{}, err
	}
	if _, _, err := m.call(unix.DM_DEV_CREATE, name, unix.DmIoctl{}, nil); err != nil {
		return Number{}, fmt.Errorf("creating a device-mapper device: %w", err)
	}
	if _, _, err := m.call(unix.DM_TABLE_LOAD, name, unix.DmIoctl{Target_count: 1}, append(table, parameters+"\x00"...)); err != nil {
		return Number{}, fmt.Errorf("loading the device-mapper target %s: %w", target, err)
	}
	// Without DM_SUSPEND_FLAG, this request resumes the device.
	reply, _, err := m.call(unix.DM_DEV_SUSPEND, name, unix.DmIoctl{Event_nr: udevIgnore}, nil)
	if err != nil {
		return Number{}, fmt.Errorf("activating a device-mapper device: %w", err)
	}
	return number(reply.Dev), nil
}

// remove removes a device. ENXIO: there is none. EBUSY: it is open, and flags lacks
// DM_DEFERRED_REMOVE.
func (m mapper) remove(name string, flags uint32) error {
	_, _, err := m.call(unix.DM_DEV_REMOVE, name, unix.DmIoctl{Flags: flags, Event_nr: udevIgnore}, nil)
	return err
}

// names lists all devices. Unlike sysfs it includes those without a table. It waits for no I/O.
func (m mapper) names() ([]string, error) {
	for room := 16 << 10; ; room *= 4 {
		reply, list, err := m.call(unix.DM_LIST_DEVICES, "", unix.DmIoctl{}, make([]byte, room))
		if err != nil {
			return nil, err
		}
		if reply.Flags&unix.DM_BUFFER_FULL_FLAG == 0 {
			return parseNames(list), nil
		}
	}
}

// parseNames parses a chain of struct dm_name_list: a device number of 8 bytes, the distance to the
// next record in 4 bytes, and a name. The chain of an empty list has one record, with number 0.
func parseNames(list []byte) (names []string) {
	const nextAt, nameAt = 8, 12
	for len(list) > nameAt && binary.NativeEndian.Uint64(list) != 0 {
		name, _, _ := bytes.Cut(list[nameAt:], []byte{0})
		names = append(names, string(name))
		next := uint64(binary.NativeEndian.Uint32(list[nextAt:]))
		if next <= nameAt || next > uint64(len(list)) {
			break
		}
		list = list[next:]
	}
	return names
}
