// Package mount implements the node plugin's operations on a Linux host. It reads the mount table,
// probes block devices, and creates, checks, grows, mounts, binds and unmounts file systems.
//
// It contains no policy. The caller decides whether a device may be formatted, and no probe result
// proves that a device is blank.
//
// # The mount table
//
// A mount is identified by its id, device number and root, never by a device name, which the kernel
// reuses. Only the table determines the mount at a path. Paths in a mounted file system are never
// looked up, because look-ups fail or hang once its device is gone. Paths are compared after
// resolving symbolic links in the parent directory.
//
// # Mounting
//
//   - A file system is mounted with fsopen, fsmount and move_mount. Then mount(8) with --fake
//     records _netdev in /run/mount/utab, which tells systemd that the network must outlive the
//     mount. If the kernel cannot replay the journal because the device is read-only, a replay
//     layer is mounted instead. No visible mount skips the journal.
//   - A trial mount uses only fsopen and fsmount. It is invisible, and disappears when closed.
//   - A bind mount uses open_tree, fstat, mount_setattr and move_mount, so its device is verified
//     and the read-only flag applied before it becomes visible.
//   - An unmount uses umount2 without MNT_DETACH or MNT_FORCE, so a busy mount is always an error.
//
// # Read-only views
//
// Linux ignores a mount's read-only flag when a process opens a device node. A view is a loop
// device whose backing file is a volume's device, opened read-only, so no privilege makes the view
// writable. It has the device's logical block size and reads it with direct I/O.
//
// The backing file is an unlinked device node named gabion-ro_<volume id>_<major>:<minor>. Sysfs
// shows that name for as long as the view exists, so a restarted plugin recognises its views
// without a state file and without opening a device. The mount table reports a bound view as a
// mount of the underlying device's node.
//
// # Replay layers
//
// A replay layer is a non-persistent device-mapper snapshot of a read-only device. Its
// copy-on-write store is a loop device over a file on a detached ramfs, so no decrypted block
// reaches a disk of the host, not even its swap. A trial mount replays the journal into the store.
// The layer is then set read-only and mounted like any clean device: the store stops growing, and
// the unmount needs no I/O. A replay that overflows the store invalidates the snapshot, and the
// mount fails.
//
// The layer is named gabion-replay_<volume id>_<major>:<minor>, so a restarted plugin finds it
// without a state file. The mount table reports its mounts as mounts of the underlying device.
//
// A new layer is opened and marked with DM_DEFERRED_REMOVE, so the kernel removes it at its last
// close, even after a manual unmount. Unmount waits briefly for that. The loop device clears itself
// too. A process that is killed before it sets the mark leaves a layer, which ReleaseLayers removes.
//
// # Child processes
//
// A process that waits in the kernel for an unresponsive device cannot be killed, and its files
// stay open. For the plugin these include the socket and locks that its successor needs. A child
// process (child.go) therefore performs every read, write and sync of a device. It is the same
// binary, executed as gabion-mount in its own process group and without the plugin's files. It gets
// SIGKILL when the plugin dies, so that no mount appears after its caller is gone. An unmount
// leaves the table before it starts to wait. Until it finishes the device stays claimed, and cannot
// be formatted, mounted or detached.
//
// A child also holds a device open across a sequence of tools and a mount (Hold). It exits when its
// standard input closes, that is, when the plugin releases the device or dies.
//
// Usage and Remove seldom block, and share the plugin's worker process. Bind mounts do no
// device I/O. internal/child/DESIGN.md describes the worker, and how all children leave the
// plugin's container.
//
// # Options of mkfs
//
// Volumes are thin: an extent uses space from its first write, so metadata is packed together and
// zeros are not written. If no extent was ever allocated (Blank), ext4 is told that the device is
// zeroed. Otherwise it zeroes its tables in the background after the first mount.
//
//	ext4  -b 4096 -m 0 -E packed_meta_blocks=1,lazy_itable_init=1,lazy_journal_init=1, and
//	      Blank: nodiscard,assume_storage_prezeroed=1; else discard
//	xfs   from 512 GiB on: -l size=256m; Blank: -K; else the device is discarded
//
// Package fsfeature names the features, so that every supported host can mount the volume.
//
// On a 64 TiB volume, mkfs.ext4 allocates 32 extents of 64 MiB (32,797 without packed_meta_blocks)
// and mkfs.xfs allocates 72.
//
// # Tools
//
// mkfs, fsck and the resize tools are never cancelled: their calls take no context and return when
// the tool exits. They run in their own process group. They die with a plugin that runs in a
// container or a systemd unit, and outlive any other. Each claims the device with O_EXCL, as a mount
// does, so two never run on it at once, even if different processes started them.
//
// Errors quote their output, truncated to one line. Mount options are checked against a table of
// known options with typed values (options.go), so that an option cannot carry a secret or a second
// option.
package mount
