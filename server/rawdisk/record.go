package rawdisk

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/filelock"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	recordFile    = "devices.json"
	recordVersion = 1
	recordLimit   = 4 << 20 // bytes
)

// record is the content of recordFile; see DESIGN.md.
type record struct {
	Version     int               `json:"version"`
	Mounts      string            `json:"mounts"`
	FileSystems []*fileSystem     `json:"fileSystems"`
	Pins        map[string]string `json:"pins,omitempty"`
	Problems    map[string]string `json:"problems,omitempty"`
}

type fileSystem struct {
	UUID  block.UUID `json:"uuid"`
	Names []string   `json:"names"` // never empty
	Loop  bool       `json:"loop,omitempty"`
	State state      `json:"state"`
	// Released keeps a ready file system unmounted. It is no state, because older releases refuse those.
	Released bool `json:"released,omitempty"`

	Held     bool          `json:"held,omitempty"`     // the operator is repairing it, so nothing may mount it
	Adopted  bool          `json:"adopted,omitempty"`  // a new server found it through the allow file
	Replaces string        `json:"replaces,omitempty"` // the name of its predecessor's mount point
	Attempt  formatAttempt `json:"attempt,omitzero"`   // only while formatting

	Seen Hardware `json:"seen,omitzero"`  // when it was last mounted
	Pin  string   `json:"pin,omitempty"`  // of that device, or of the one that is being formatted
	Size int64    `json:"size,omitempty"` // of the device, when the file system last filled it

	TrimmedAt  time.Time `json:"trimmedAt,omitzero"`
	TrimOffset int64     `json:"trimOffset,omitempty"` // at which an unfinished trim resumes
}

type state string

const (
	formatting state = "formatting"
	ready      state = "ready"
	forgotten  state = "forgotten"
)

// directory is the name of the file system's mount point.
func (f *fileSystem) directory() string { return Disk{UUID: f.UUID.String()}.Directory() }

// wanted reports whether the file system should be mounted.
func (f *fileSystem) wanted() bool { return f.State == ready && !f.Released }

// byDirectory returns the index of the file system with this mount point, or -1.
func (r *record) byDirectory(name string) int {
	return slices.IndexFunc(r.FileSystems, func(f *fileSystem) bool { return f.directory() == name })
}

// named returns the file systems in a state that were listed under a name, the oldest first.
func (r *record) named(name string, s state) []*fileSystem {
	return slices.DeleteFunc(slices.Clone(r.FileSystems), func(f *fileSystem) bool { return f.State != s || !slices.Contains(f.Names, name) })
}

func (r *record) byUUID(uuid block.UUID) *fileSystem {
	if i := slices.IndexFunc(r.FileSystems, func(f *fileSystem) bool { return f.UUID == uuid }); i >= 0 {
		return r.FileSystems[i]
	}
	return nil
}

func newRecord() *record {
	return &record{Version: recordVersion, Pins: map[string]string{}, Problems: map[string]string{}}
}

func parseRecord(b []byte) (*record, error) {
	var stored record
	if err := json.Unmarshal(b, &stored); err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	if stored.Version != recordVersion {
		return nil, fmt.Errorf("%w: version %d", block.ErrFormat, stored.Version)
	}
	r := newRecord()
	r.Mounts = stored.Mounts
	for _, f := range stored.FileSystems {
		if f == nil || f.UUID.IsZero() || len(f.Names) == 0 || r.byUUID(f.UUID) != nil || !slices.Contains([]state{formatting, ready, forgotten}, f.State) {
			return nil, fmt.Errorf("%w: a file system is incomplete or repeated", block.ErrCorrupt)
		}
		r.FileSystems = append(r.FileSystems, f)
	}
	maps.Copy(r.Pins, stored.Pins)
	maps.Copy(r.Problems, stored.Problems)
	return r, nil
}

func (h *Host) recordPath() string { return filepath.Join(h.data, recordFile) }

// HasRecord reports whether devices were ever listed for this data directory.
func (h *Host) HasRecord() bool {
	_, err := os.Lstat(h.recordPath())
	return err == nil
}

func (h *Host) readRecord() ([]byte, error) {
	dir, err := h.openDirectory(h.data)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	f, err := os.OpenFile(below(dir, recordFile), os.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, errors.Unwrap(err) // without the path in /proc
	}
	defer f.Close()
	if info, err := f.Stat(); err != nil || !info.Mode().IsRegular() || info.Size() > recordLimit {
		return nil, fmt.Errorf("%w: it is not a regular file of at most %s", block.ErrCorrupt, block.FormatSize(recordLimit))
	}
	return io.ReadAll(io.LimitReader(f, recordLimit))
}

func (h *Host) load() (*record, error) {
	b, err := h.readRecord()
	if errors.Is(err, os.ErrNotExist) {
		return newRecord(), nil
	}
	var r *record
	if err == nil {
		r, err = parseRecord(b)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w; this file records which device became which file system: restore it, or remove it after "+
			"checking that every listed name means the intended device", h.recordPath(), err)
	}
	return r, nil
}

// save durably replaces the record, if it has changed.
func (h *Host) save(r *record) error {
	r.Mounts = h.mounts
	b, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	if err := h.writeRecord(b); err != nil {
		return fmt.Errorf("%w: --data %s: cannot record the devices: %w", block.ErrIO, h.data, err)
	}
	return nil
}

func (h *Host) writeRecord(b []byte) error {
	dir, err := h.openDirectory(h.data)
	if err != nil {
		return err
	}
	defer dir.Close()
	if old, _ := h.readRecord(); slices.Equal(old, b) {
		return giveToOwner(dir, recordFile)
	}
	const temporary = "." + recordFile + ".new" // the lock protects it
	_ = os.Remove(below(dir, temporary))
	f, err := os.OpenFile(below(dir, temporary), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	if err := giveToOwner(dir, temporary); err != nil {
		return errors.Join(err, f.Close())
	}
	return atomicfile.Publish(f, b, below(dir, recordFile), atomicfile.Rename)
}

// locked calls f with the record, and excludes other changes meanwhile. It does not take the
// server's lock, so a device can be prepared for a running server.
func (h *Host) locked(ctx context.Context, f func(*record) error) error {
	dir, err := h.openDirectory(h.data)
	if err != nil {
		return fmt.Errorf("%w: --data: %w", block.ErrNotFound, err)
	}
	defer dir.Close()
	for err = filelock.Try(dir); errors.Is(err, filelock.ErrHeld); err = filelock.Try(dir) {
		if wait.Sleep(ctx, 50*time.Millisecond); ctx.Err() != nil {
			return ctx.Err()
		}
	}
	if err != nil {
		return fmt.Errorf("%w: locking --data %s: %w", block.ErrIO, h.data, err)
	}
	r, err := h.load()
	if err != nil {
		return err
	}
	return f(r)
}

// The server can write to the data directory, and with the chart also to that of the mount points.
// Every change there therefore starts from an open directory, and follows no link.

// openDirectory opens h.data or h.mounts.
func (h *Host) openDirectory(path string) (*os.File, error) {
	flags := os.O_RDONLY | unix.O_DIRECTORY
	if h.NoFollow {
		flags |= unix.O_NOFOLLOW
	}
	return os.OpenFile(path, flags, 0)
}

// below returns the path of an entry in an open directory.
func below(dir *os.File, name string) string {
	return fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), name)
}

// giveToOwner gives an entry to the owner of its directory, because the server may not be root.
func giveToOwner(dir *os.File, name string) error {
	var owner, entry unix.Stat_t
	if err := unix.Fstat(int(dir.Fd()), &owner); err != nil || owner.Uid == 0 || os.Geteuid() != 0 {
		return err
	}
	fd, err := unix.Openat(int(dir.Fd()), name, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(fd) }()
	if err := unix.Fstat(fd, &entry); err != nil || entry.Nlink != 1 { // a hard link could be any file
		return err
	}
	return unix.Fchownat(fd, "", int(owner.Uid), int(owner.Gid), unix.AT_EMPTY_PATH)
}
