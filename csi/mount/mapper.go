package mount

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"unsafe"

	"golang.org/x/sys/unix"
)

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
