// Package postgres runs Debian's PostgreSQL and pgbench on an NBD export.
//
// The export becomes a block device through nbdfuse and a loop device with direct I/O, so the kernel
// needs no nbd module. That path adds the same cost to every request, and passes flushes on.
package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	nobody        = 65534    // PostgreSQL refuses to run as root
	bytesPerScale = 15 << 20 // of pgbench's tables and indexes
)

// Database is a running server with pgbench's tables.
type Database struct {
	bin  string         // the directory of the programs
	dir  string         // the data directory, which also has the socket
	undo []func() error // in the order of the steps that they undo
}

// Start formats an export with ext4, and creates a database of about size bytes. The caller must
// close the database, also after an error.
func Start(ctx context.Context, uri string, size int64) (*Database, error) {
	d := &Database{bin: peer.FirstLine("pg_config", "--bindir")}
	if _, err := os.Stat(filepath.Join(d.bin, "pgbench")); err != nil {
		return d, errors.New("pgbench is missing; as root: apt-get install postgresql fuse3")
	}
	if err := d.mount(ctx, uri); err != nil {
		return d, err
	}
	if _, err := d.run(ctx, "initdb", "--auth=trust", "--username=postgres", "--no-sync"); err != nil {
		return d, err
	}
	d.undo = append(d.undo, func() error {
		_, err := d.run(context.WithoutCancel(ctx), "pg_ctl", "stop", "--mode=immediate")
		return err
	})
	_, err := d.run(ctx, "pg_ctl", "start", "--log="+filepath.Join(d.dir, "log"), "-o", "-h '' -k "+d.dir)
	if err == nil {
		_, err = d.run(ctx, "pgbench", "--initialize", "--init-steps=dtGvp", fmt.Sprint("--scale=", max(1, size/bytesPerScale)))
	}
	if err == nil {
		err = d.checkpoint(ctx)
	}
	if err == nil { // initdb's files would otherwise be written during the measurement
		err = peer.Run(ctx, "sync", "--file-system", d.dir)
	}
	return d, err
}

// mount makes the data directory on a new file system on the export.
func (d *Database) mount(ctx context.Context, uri string) error {
	dir, err := os.MkdirTemp("", "gabion-bench-")
	if err != nil {
		return err
	}
	d.undo = append(d.undo, func() error { return os.RemoveAll(dir) })
	export, point := filepath.Join(dir, "export"), filepath.Join(dir, "mount")
	if err := errors.Join(os.Chmod(dir, 0o755), os.Mkdir(export, 0o700), os.Mkdir(point, 0o755)); err != nil {
		return err
	}
	file, err := d.attach(ctx, export, uri)
	if err != nil {
		return err
	}
	// Lazy initialisation would write the inode tables during the measurement.
	if err := peer.Run(ctx, "mkfs.ext4", "-q", "-T", "largefile", "-J", "size=64", "-E", "lazy_itable_init=0,lazy_journal_init=0", file); err != nil {
		return err
	}
	if err := peer.Run(context.WithoutCancel(ctx), "mount", "-o", "loop,noatime", file, point); err != nil {
		return err
	}
	d.undo = append(d.undo, func() error { return peer.Run(context.WithoutCancel(ctx), "umount", point) })
	device := peer.FirstLine("findmnt", "--noheadings", "--output=SOURCE", "--mountpoint", point)
	d.dir = filepath.Join(point, "data")
	return errors.Join(
		peer.Run(ctx, "losetup", "--direct-io=on", device),
		// A loop device keeps the setting of its previous user, which may have turned flushes off.
		os.WriteFile(filepath.Join("/sys/block", filepath.Base(device), "queue/write_cache"), []byte("write back"), 0),
		os.Mkdir(d.dir, 0o700), os.Chown(d.dir, nobody, nobody))
}

// attach presents the export as a file in a directory.
func (d *Database) attach(ctx context.Context, dir, uri string) (file string, err error) {
	fuse := exec.Command("nbdfuse", "--connections=1", dir, uri)
	fuse.Stderr, fuse.SysProcAttr = os.Stderr, &syscall.SysProcAttr{Setpgid: true}
	if err := fuse.Start(); err != nil {
		return "", err
	}
	d.undo = append(d.undo, func() error {
		// The loop device releases the file in the background.
		defer time.AfterFunc(30*time.Second, func() { _ = fuse.Process.Kill() }).Stop()
		return errors.Join(syscall.Unmount(dir, syscall.MNT_DETACH), fuse.Wait())
	})
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for file = filepath.Join(dir, "nbd"); ; {
		if _, err = os.Stat(file); err == nil || !wait.Sleep(ctx, 10*time.Millisecond) {
			return file, err
		}
	}
}

// run runs one of PostgreSQL's programs, and returns its output.
func (d *Database) run(ctx context.Context, program string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, filepath.Join(d.bin, program), args...)
	cmd.Dir, cmd.Env = "/", []string{"LC_ALL=C", "PGDATA=" + d.dir, "PGHOST=" + d.dir, "PGUSER=postgres"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", program, strings.Join(args, " "), err, out)
	}
	return string(out), nil
}

func (d *Database) checkpoint(ctx context.Context) error {
	_, err := d.run(ctx, "psql", "--no-psqlrc", "--command=CHECKPOINT")
	return err
}

var processed = regexp.MustCompile(`transactions actually processed: (\d+)`)

// Transact runs pgbench's default transaction for some time, and returns how many were committed. A
// checkpoint follows, so that the changed pages reach the volume too.
func (d *Database) Transact(ctx context.Context, clients int, length time.Duration) (transactions int, err error) {
	out, err := d.run(ctx, "pgbench", "--no-vacuum", "--protocol=prepared", fmt.Sprint("--client=", clients), fmt.Sprint("--time=", max(1, int(length.Seconds()))))
	if err != nil {
		return 0, err
	}
	count := processed.FindStringSubmatch(out)
	if count == nil {
		return 0, fmt.Errorf("pgbench printed no count of transactions: %s", out)
	}
	transactions, err = strconv.Atoi(count[1])
	return transactions, errors.Join(err, d.checkpoint(ctx))
}

// Close stops the server, and disconnects from the export.
func (d *Database) Close() (err error) {
	for _, undo := range slices.Backward(d.undo) {
		err = errors.Join(err, undo())
	}
	d.undo = nil
	return err
}
