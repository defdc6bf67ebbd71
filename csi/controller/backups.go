package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// targets are the servers' backup targets. A call may outlast the CSI request that began it, and
// ends at the latest when the connection to the metadata service is closed.
type targets interface {
	// ofVolume returns the backups that may be of a volume. ErrNotFound means that the target is
	// defined, and shows no repository.
	ofVolume(ctx context.Context, target, volumeID string) ([]backup.Backup, error)
	// search returns the backups from which backup.History selects those of a claim. Unless
	// repository is empty, it fails if the target holds another repository, and names that one.
	search(ctx context.Context, target, repository, claim string) ([]backup.Backup, error)
	// backUp backs up a snapshot. Repeating the call resumes the backup, or finds it finished.
	backUp(ctx context.Context, target, snapshotID string) error
	// delete deletes a backup that this cluster made for a VolumeSnapshot, and refuses any other.
	delete(ctx context.Context, target, backupID string) error
}

// remoteTargets reaches the targets through jobs that the servers run.
type remoteTargets struct{ api metapb.MetadataClient }

func (r remoteTargets) ofVolume(ctx context.Context, target, volumeID string) ([]backup.Backup, error) {
	t := remote.Target{API: r.api, Name: target}
	list, err := t.Find(ctx, remote.VolumeIDPrefix+volumeID)
	if errors.Is(err, block.ErrNotFound) {
		if _, err := t.Locate(ctx); err != nil {
			return nil, fmt.Errorf("%w: %v", block.ErrPrecondition, err)
		}
	}
	return list, err
}

func (r remoteTargets) search(ctx context.Context, target, repository, claim string) ([]backup.Backup, error) {
	return remote.Target{API: r.api, Name: target, Repository: repository}.Search(ctx, claim)
}

func (r remoteTargets) backUp(ctx context.Context, target, snapshotID string) error {
	_, err := remote.Target{API: r.api, Name: target}.BackUp(ctx, &metapb.BackupJob_Create{VolumeId: snapshotID}, nil)
	return err
}

func (r remoteTargets) delete(ctx context.Context, target, backupID string) error {
	_, err := remote.Target{API: r.api, Name: target}.Delete(ctx, remote.CSIBackupPrefix+backupID, nil)
	return err
}

func isFinished(b backup.Backup) bool { return b.State == backup.Finished }

// snapshotOf returns the id of a backup's snapshot, without the cache epoch.
func snapshotOf(b backup.Backup) string {
	id, _, _ := strings.Cut(b.SnapshotID, "@")
	return id
}

// restoredSize returns the usable size of a backup's volume.
func restoredSize(b backup.Backup) int64 {
	return (&metapb.Policy{Encrypted: b.Encrypted}).UsableSize(b.Size)
}

// targetError reports that a target's backups are unknown. It hides the cause's sentinel, so that no
// caller takes a missing target for a missing backup.
func targetError(target string, cause error) error {
	return fmt.Errorf("%w: the backups of target %q cannot be listed: %v", block.ErrPrecondition, target, cause)
}

// firstUnreadable returns an error if any backup is unreadable, because it may be the one sought.
func firstUnreadable(target string, list []backup.Backup) error {
	for _, b := range list {
		if b.State == backup.Unreadable {
			return fmt.Errorf("%w: %v", block.ErrPrecondition, succession.Backup{ID: b.ID, Problem: b.Problem}.UnreadableError(target))
		}
	}
	return nil
}

const handlePrefix = "backup:"

// handle is the CSI id of a snapshot that is a backup. It is known before the backup has an id, and
// suffices to find the backup from any cluster. With a target's name of at most 32 bytes, it is
// within the 128 bytes of a CSI id.
type handle struct {
	target, volumeID, snapshotID string
}

func (h handle) String() string {
	return fmt.Sprintf("%s%s:%s:%s", handlePrefix, h.target, h.volumeID, h.snapshotID)
}

func isHandle(id string) bool { return strings.HasPrefix(id, handlePrefix) }

// parseHandle is like parseID: a malformed handle names no object.
func parseHandle(id string) (handle, error) {
	if parts := strings.Split(id, ":"); len(parts) == 4 && metapb.ValidateBackupTarget(parts[1]) == nil {
		volumeID, volumeErr := parseID(volume, parts[2])
		snapshotID, snapshotErr := parseID(snapshot, parts[3])
		if volumeErr == nil && snapshotErr == nil {
			return handle{parts[1], volumeID, snapshotID}, nil
		}
	}
	return handle{}, fmt.Errorf("%w: there is no snapshot %.140q: the handle of a backup is %sTARGET:VOLUME_ID:SNAPSHOT_ID, with the ids from `gabion backup list --target TARGET -o json`",
		block.ErrNotFound, id, handlePrefix)
}

// records returns the backups that may be the handle's. There are several if one could not resume.
func (c *Controller) records(ctx context.Context, h handle) ([]backup.Backup, error) {
	records, err := c.targets.ofVolume(ctx, h.target, h.volumeID)
	if err != nil {
		return nil, targetError(h.target, err)
	}
	return slices.DeleteFunc(records, func(r backup.Backup) bool { return r.State != backup.Unreadable && snapshotOf(r) != h.snapshotID }), nil
}

// lookUp returns a handle's backup, a finished one if possible. The purpose keeps the results of
// different callers apart.
func (c *Controller) lookUp(ctx context.Context, h handle, purpose string) (backup.Backup, error) {
	records, err := c.tasks.await(ctx, fmt.Sprintf("looking up %s for %s", h, purpose), func(ctx context.Context) ([]backup.Backup, error) {
		return c.records(ctx, h)
	})
	if err != nil {
		return backup.Backup{}, err
	}
	for _, r := range slices.Backward(records) {
		if isFinished(r) {
			return r, nil
		}
	}
	if err := firstUnreadable(h.target, records); err != nil {
		return backup.Backup{}, err
	}
	if len(records) == 0 {
		return backup.Backup{}, fmt.Errorf("%w: target %q has no backup of snapshot %s: see `gabion backup list --volume %s --target %[2]s`", block.ErrNotFound, h.target, h.snapshotID, h.volumeID)
	}
	return records[0], nil
}

const (
	// taskTimeout is how long a call waits for a task. The sidecars give up after 10 s or more.
	taskTimeout = 3 * time.Second
	// resultLifetime is how long a result waits for the next call. The sidecars retry within 5 minutes.
	resultLifetime = 10 * time.Minute
)

// tasks runs work on backup targets, which can take longer than a CSI call may. A repeated call
// collects the result. All such work is safe to repeat, so nothing has to survive a restart.
type tasks struct {
	mu    sync.Mutex
	byKey map[string]*task
}

type task struct {
	cancel  context.CancelFunc
	done    chan struct{}
	records []backup.Backup
	err     error
}

type taskFunc func(context.Context) ([]backup.Backup, error)

// start returns the task of a key, and whether this call has started it.
func (ts *tasks) start(ctx context.Context, key string, work taskFunc) (t *task, started bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if t := ts.byKey[key]; t != nil {
		return t, false
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	t = &task{cancel: cancel, done: make(chan struct{})}
	if ts.byKey == nil {
		ts.byKey = map[string]*task{}
	}
	ts.byKey[key] = t
	go func() {
		defer close(t.done)
		defer cancel()
		t.records, t.err = work(ctx)
		time.AfterFunc(resultLifetime, func() { ts.forget(key, t) })
	}()
	return t, true
}

// ended waits a short time for the task, and reports whether it has ended.
func (t *task) ended(ctx context.Context) bool {
	select {
	case <-t.done:
		return true
	case <-time.After(taskTimeout):
	case <-ctx.Done():
	}
	return false
}

func (ts *tasks) forget(key string, t *task) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if ts.byKey[key] == t {
		delete(ts.byKey, key)
	}
}

// await starts or joins a task, and returns its result or ErrPending. The key describes the work.
func (ts *tasks) await(ctx context.Context, key string, work taskFunc) ([]backup.Backup, error) {
	t, _ := ts.start(ctx, key, work)
	if !t.ended(ctx) {
		return nil, text.Error(driver.ErrPending, "still "+key)
	}
	ts.forget(key, t)
	return t.records, t.err
}

// stop ends the task of a key, if there is one.
func (ts *tasks) stop(key string) {
	ts.mu.Lock()
	t := ts.byKey[key]
	delete(ts.byKey, key)
	ts.mu.Unlock()
	if t != nil {
		t.cancel()
		<-t.done
	}
}
