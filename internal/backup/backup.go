// Package backup stores incremental backups of block volumes in a directory or an S3 bucket. It
// knows nothing of clusters: a Source supplies a snapshot, and a Sink receives a restored one.
// FORMAT.md describes the objects, and why concurrent and interrupted operations are safe.
package backup

import (
	"context"
	"encoding/json"
	"iter"
	"time"

	"github.com/gabion-storage/gabion/internal/backup/succession"
)

// chunkSize is the unit in which a full backup reads and stores data.
const chunkSize = 1 << 20

// Snapshot describes what a backup holds: all that a restore into another cluster needs.
type Snapshot struct {
	ClusterID      string    `json:"cluster_id"`
	VolumeID       string    `json:"volume_id"`
	VolumeName     string    `json:"volume_name"`
	SnapshotID     string    `json:"snapshot_id"` // one id always stands for the same bytes
	SnapshotName   string    `json:"snapshot_name"`
	TakenAt        time.Time `json:"taken_at"`
	Size           int64     `json:"size"`
	BlockSize      int       `json:"block_size"`
	Encrypted      bool      `json:"encrypted_volume"` // the volume holds a LUKS2 container
	FSType         string    `json:"fs_type,omitempty"`
	FormatState    string    `json:"format_state,omitempty"` // "none", "started" or "done"
	Schedule       string    `json:"schedule,omitempty"`     // empty for a manual backup
	ClaimNamespace string    `json:"claim_namespace,omitempty"`
	ClaimName      string    `json:"claim_name,omitempty"`
	Policy         Settings  `json:"policy,omitempty"` // of the volume
	// Flushed means that the volume's consumers wrote out their caches before the snapshot.
	Flushed bool `json:"flushed,omitempty"`
	// These three describe the group snapshot that the snapshot is a member of.
	GroupID   string `json:"group_id,omitempty"`
	GroupName string `json:"group_name,omitempty"`
	GroupSize int    `json:"group_size,omitempty"`
	// GroupOmitted counts the volumes, among GroupSize, that the group left out as unavailable.
	GroupOmitted int `json:"group_omitted,omitempty"`
	succession.Origin
	succession.Place
}

// Claim returns NAMESPACE/NAME, or "" for a volume without a claim.
func (s Snapshot) Claim() string {
	if s.ClaimName == "" {
		return ""
	}
	return s.ClaimNamespace + "/" + s.ClaimName
}

// State says whether a backup can be restored.
type State string

// The states of a backup.
const (
	Finished   State = "finished"
	Unfinished State = "unfinished" // running or abandoned: a repository cannot tell which
	Incomplete State = "incomplete" // it has ended, and lacks the ranges that Missing lists
	Unreadable State = "unreadable" // only ID and Problem are set
)

// Backup is the manifest of one backup.
type Backup struct {
	ID    string `json:"id"`
	State State  `json:"state"`
	Snapshot
	Format     int       `json:"format,omitempty"` // of its objects; an upgraded repository has both
	Base       string    `json:"base,omitempty"`   // the backup that it built on, which may be gone
	StartedAt  time.Time `json:"started_at"`
	FinishedAt time.Time `json:"finished_at,omitzero"`
	Data       int64     `json:"data_bytes"`     // size of its non-zero chunks, shared ones included
	Read       int64     `json:"read_bytes"`     // read from the snapshot, over all attempts
	Uploaded   int64     `json:"uploaded_bytes"` // written to the store, over all attempts
	// Suspect means that the backup uses an object that was found damaged. In a backup of an earlier
	// release, it means only that the backup may use one.
	Suspect bool   `json:"suspect,omitempty"`
	Problem string `json:"problem,omitempty"` // why it is Unreadable
	Missing Ranges `json:"missing,omitempty"` // what an Incomplete backup lacks
	// DeletedAt is when the volume was deleted, if a cluster has recorded that beside this backup. Get omits it.
	DeletedAt time.Time `json:"volume_deleted_at,omitzero"`
}

// Good reports whether a backup can be restored, as far as its records tell.
func (b Backup) Good() bool { return b.State == Finished && !b.Suspect }

// Change is a range of a snapshot that may differ from an earlier one.
type Change struct {
	Offset, Length int64
	Zero           bool // the range is known to read as zeros
}

// Source is the snapshot that Create backs up.
type Source interface {
	// ReadAt fills p from the offset, which is a multiple of 4 KiB. Calls are concurrent.
	// It returns a *LostError for damage, and other errors for an outage.
	ReadAt(ctx context.Context, p []byte, offset int64) error
	// Comparable reports whether Changes can compare with the snapshot of that id.
	Comparable(ctx context.Context, snapshotID string) (bool, error)
	// Changes yields the ranges that may differ from the snapshot with the id since, in ascending
	// order and without overlap. If since is empty, it yields the ranges that may be non-zero. It
	// may leave out what lies before from. It may report too much, but never too little.
	Changes(ctx context.Context, since string, from int64) iter.Seq2[Change, error]
}

// Sink receives a restored snapshot. It must read as zeros wherever Restore has not written.
type Sink interface {
	// WriteAt writes at most chunkSize bytes, and does not keep p. Calls are concurrent and do not
	// overlap. Each begins at a multiple of 64 KiB, and ends at one or at the end of the volume.
	WriteAt(ctx context.Context, p []byte, offset int64) error
}

// Progress is the state of a running Create, Restore or Verify.
type Progress struct {
	ID string // of the backup
	// Offset is the position before which all work is complete. In a restore it is a safe value
	// for RestoreOptions.From, once the caller has flushed the sink, unless Gaps is set.
	Offset int64
	Gaps   bool  // a range before Offset is missing; an attempt that resumed there would not know
	Size   int64 // of the volume; the last report has Offset == Size
	Data   int64 // bytes of volume data that this call has read, restored or verified
	Stored int64 // bytes of chunks and patches that this call has uploaded or downloaded
}

// ProgressFunc receives progress after every chunk, on the goroutine that called the operation. An
// error ends the operation. It may be nil.
type ProgressFunc func(Progress) error

// Report calls f, unless f is nil.
func (f ProgressFunc) Report(p Progress) error {
	if f == nil {
		return nil
	}
	return f(p)
}

// Groups indexes the finished backups of group snapshots by the group's id and then the volume's.
// A backup that is not suspect is preferred.
type Groups map[string]map[string]Backup

// GroupsIn indexes a listing of a whole repository.
func GroupsIn(list []Backup) Groups {
	groups := Groups{}
	for _, b := range list {
		if b.GroupID == "" || b.State != Finished {
			continue
		}
		if groups[b.GroupID] == nil {
			groups[b.GroupID] = map[string]Backup{}
		}
		if other, ok := groups[b.GroupID][b.VolumeID]; !ok || other.Suspect {
			groups[b.GroupID][b.VolumeID] = b
		}
	}
	return groups
}

// Partial reports whether a backup is of a group snapshot, and a member has no finished backup.
func (g Groups) Partial(b Backup) bool { return len(g[b.GroupID]) < b.GroupSize }

// Settings is a JSON object of strings, kept as its text so that a Snapshot stays comparable.
type Settings string

// SettingsOf encodes some values.
func SettingsOf(values map[string]string) Settings {
	text, _ := json.Marshal(values) // strings always have an encoding
	return Settings(text)
}

// Values returns nil for empty settings.
func (s Settings) Values() (values map[string]string) {
	_ = json.Unmarshal([]byte(s), &values) // any other text comes from SettingsOf
	return values
}

// MarshalJSON implements json.Marshaler.
func (s Settings) MarshalJSON() ([]byte, error) { return json.Marshal(s.Values()) }

// UnmarshalJSON implements json.Unmarshaler.
func (s *Settings) UnmarshalJSON(data []byte) error {
	var values map[string]string
	err := json.Unmarshal(data, &values)
	*s = SettingsOf(values)
	return err
}
