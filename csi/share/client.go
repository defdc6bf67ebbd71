package share

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/singleflight"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/internal/namespace"
	"github.com/gabion-storage/gabion/internal/nfsoption"
	"github.com/gabion-storage/gabion/internal/wait"
)

// host performs the mount operations that shared volumes have in common with others.
var host = mount.NewLinux()

// client is a volume's NFS mount on this node. Any access to it may block while it has no server.
type client struct {
	point   string
	queries singleflight.Group
	busy    atomic.Int32 // the calls of this process that keep it from being unmounted
	placing sync.Mutex   // held from the check of a mount point until a mount is attached there
}

// source is a mount's device name. The relay's address is a separate option.
func source(volume string) string { return "gabion-" + volume + ":/" }

// isOf reports whether a mount is that of a shared volume.
func isOf(e mount.Entry, volume string) bool { return e.Type == "nfs4" && e.Source == source(volume) }

// mounts returns all mounts of the volume, and whether one is at the client's own mount point.
func (c *client) mounts(volume string) (all mount.Table, staged bool, err error) {
	table, err := host.Table()
	all = table.Where(func(e mount.Entry) bool { return isOf(e, volume) })
	return all, slices.Contains(all.Points(), c.point), err
}

// mount mounts the volume through its relay.
func (c *client) mount(ctx context.Context, r record, o options) error {
	// The kernel takes the client's owner from the host name, which two nodes may share.
	rename := func() error {
		if err := unix.Unshare(unix.CLONE_NEWUTS); err != nil {
			return err
		}
		return unix.Sethostname([]byte(r.Client))
	}
	return c.place(ctx, r.Volume, c.point, r.ReadOnly, func() (fd int, err error) {
		err = namespace.Do("uts", rename, func() error { fd, err = openNFS(r, o); return err })
		return fd, err
	})
}

func openNFS(r record, o options) (int, error) {
	config, err := unix.Fsopen("nfs4", unix.FSOPEN_CLOEXEC)
	if errors.Is(err, unix.ENODEV) {
		return 0, fmt.Errorf("%w: this kernel has no NFS client: run modprobe nfsv4", block.ErrPrecondition)
	}
	if err != nil {
		return 0, fmt.Errorf("%w: fsopen nfs4: %w", block.ErrIO, err)
	}
	defer unix.Close(config)
	// A hard mount never times out. The timeouts only bound an unmount that finds no relay, as at a
	// shutdown, to under a minute.
	fixed := []string{"source=" + source(r.Volume), "vers=4.2", "proto=tcp", "addr=" + r.Relay.String(), fmt.Sprint("port=", relayPort), "sec=sys", "hard", "timeo=50", "retrans=2"}
	for _, option := range append(fixed, o.client...) {
		key, value, hasValue := strings.Cut(option, "=")
		if hasValue {
			err = unix.FsconfigSetString(config, key, value)
		} else {
			err = unix.FsconfigSetFlag(config, key)
		}
		if err != nil {
			return 0, fmt.Errorf("%w: mount option %s: this kernel's NFS client rejects it: %w", block.ErrInvalid, key, err)
		}
	}
	if err := unix.FsconfigCreate(config); errors.Is(err, unix.EPROTONOSUPPORT) {
		return 0, fmt.Errorf("%w: this kernel, or the exporter's, lacks NFS 4.2: run modprobe nfsv4", block.ErrPrecondition)
	} else if err != nil {
		return 0, fmt.Errorf("%w: mounting it with NFS: %w", block.ErrUnavailable, err)
	}
	return unix.Fsmount(config, unix.FSMOUNT_CLOEXEC, o.attributes)
}

// bind mounts the staged file system at a target too.
func (c *client) bind(ctx context.Context, volume, target string, readOnly bool) error {
	return c.place(ctx, volume, target, readOnly, func() (int, error) {
		return unix.OpenTree(unix.AT_FDCWD, c.point, unix.OPEN_TREE_CLONE|unix.OPEN_TREE_CLOEXEC|unix.AT_SYMLINK_NOFOLLOW)
	})
}

// place attaches the mount that open returns at a directory, unless the volume is there already.
// open may outlast ctx, but nothing is attached then.
func (c *client) place(ctx context.Context, volume, point string, readOnly bool, open func() (int, error)) error {
	if there, err := placed(volume, point, readOnly); there || err != nil {
		return err
	}
	var err error
	c.busy.Add(1)
	finished := wait.For(ctx, func() {
		defer c.busy.Add(-1)
		var fd int
		if fd, err = open(); err == nil {
			defer unix.Close(fd)
			err = c.attach(ctx, fd, volume, point, readOnly)
		}
	})
	if !finished {
		c.placing.Lock() // an attach that has begun ends before this call does
		defer c.placing.Unlock()
		return fmt.Errorf("%w: its NFS server does not answer", block.ErrUnavailable)
	}
	return err
}

func (c *client) attach(ctx context.Context, fd int, volume, point string, readOnly bool) error {
	c.placing.Lock()
	defer c.placing.Unlock()
	if there, err := placed(volume, point, readOnly); there || err != nil || ctx.Err() != nil {
		return cmp.Or(err, ctx.Err())
	}
	if readOnly {
		if err := unix.MountSetattr(fd, "", unix.AT_EMPTY_PATH, &unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY}); err != nil {
			return fmt.Errorf("%w: making %s read-only: %w", block.ErrIO, point, err)
		}
	}
	if _, err := host.MakeDir(point); err != nil {
		return err
	}
	if err := unix.MoveMount(fd, "", unix.AT_FDCWD, point, unix.MOVE_MOUNT_F_EMPTY_PATH); err != nil {
		return fmt.Errorf("%w: mount at %s: %w", block.ErrIO, point, err)
	}
	return nil
}

// placed reports whether a volume is mounted at a point. It refuses any other mount there.
func placed(volume, point string, readOnly bool) (bool, error) {
	table, err := host.Table()
	switch e, mounted := table.At(point); {
	case err != nil || !mounted:
		return false, err
	case !isOf(e, volume):
		return false, fmt.Errorf("%w: %s already has a different mount (%s): unpublish it first", block.ErrPrecondition, point, e.Type)
	case e.ReadOnly != readOnly:
		return false, fmt.Errorf("%w: it is mounted at %s, read-only: %t", block.ErrExists, point, e.ReadOnly)
	}
	return true, nil
}

// query asks the server for the file system's usage. One thread at most waits for the answer.
func (c *client) query() <-chan singleflight.Result {
	return c.queries.DoChan("", func() (any, error) {
		c.busy.Add(1)
		defer c.busy.Add(-1)
		return host.Usage(c.point)
	})
}

func (c *client) usage(ctx context.Context) (mount.Usage, error) {
	select {
	case r := <-c.query():
		return r.Val.(mount.Usage), r.Err
	case <-ctx.Done():
		return mount.Usage{}, ctx.Err()
	}
}

// flush makes the exporter commit what this node has cached, if it has mounted the volume.
func (c *client) flush(volume string) error {
	if _, staged, err := c.mounts(volume); !staged {
		return err
	}
	c.busy.Add(1)
	defer c.busy.Add(-1)
	if _, err := syncers().Run(c.point); err != nil {
		return fmt.Errorf("%w: flushing %s: %v", block.ErrIO, c.point, err)
	}
	return nil
}

func syncers() child.Kind[string, struct{}] {
	return child.Kind[string, struct{}]{Name: "gabion-sync", Sentinels: []error{block.ErrIO}}
}

func init() { syncers().Serve(syncTwice) }

// syncTwice flushes an NFS mount. The first sync only waits for the writes, and the second commits
// them.
func syncTwice(point string) (none struct{}, err error) {
	dir, err := os.Open(point)
	if err != nil {
		return none, err
	}
	defer dir.Close()
	return none, errors.Join(unix.Syncfs(int(dir.Fd())), unix.Syncfs(int(dir.Fd())))
}

// options are a claim's mount options, divided between the NFS mounts and the exporter's.
type options struct {
	attributes int      // MOUNT_ATTR_* of the NFS mount
	client     []string // its KEY or KEY=VALUE
	readOnly   bool     // of the targets
	exporter   []string // the mount flags without all of those, in their positions
}

var attributes = map[string]int{"nosuid": unix.MOUNT_ATTR_NOSUID, "nodev": unix.MOUNT_ATTR_NODEV, "noexec": unix.MOUNT_ATTR_NOEXEC, "nosymfollow": unix.MOUNT_ATTR_NOSYMFOLLOW}

// parseOptions rejects what an ordinary claim with the file system would.
func parseOptions(fsType string, flags []string) (o options, err error) {
	labelled := false
	for _, flag := range flags {
		var kept []string
		for _, word := range nfsoption.Split(flag) {
			if nfsoption.Permitted(word) {
				o.client = append(o.client, word)
				continue
			}
			switch label, isLabel := strings.CutPrefix(word, "context="); {
			case word == "ro":
				o.readOnly = true
			case attributes[word] != 0:
				o.attributes |= attributes[word]
			case !isLabel:
				kept = append(kept, word)
			case !labelled: // the user's label comes before the kubelet's, and takes precedence
				o.client, labelled = append(o.client, "context="+strings.Trim(label, `"`)), true
			}
		}
		o.exporter = append(o.exporter, strings.Join(kept, ","))
	}
	_, err = mount.ParseOptions(cmp.Or(mount.FS(strings.ToLower(strings.TrimSpace(fsType))), mount.Ext4), nfsoption.Without(flags))
	return o, nfsoption.Explain(err)
}
