package backup

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
)

const maxRecord = 64 << 10

// record is the content of a start record or a manifest.
type record struct {
	Format int    `json:"format"`
	ID     string `json:"id"`
	Snapshot
	StartedAt      time.Time `json:"started_at"`
	Chain          string    `json:"chain"` // the id in the name of its suspect record
	Base           string    `json:"base,omitempty"`
	BaseSnapshotID string    `json:"base_snapshot_id,omitempty"`
	// Root is the index that the record keeps alive: the backup's own in a manifest, and the base's
	// in a start record.
	Root *ref `json:"root,omitempty"`
	// BaseRoot is the index that the backup has built on. Its base may have had two.
	BaseRoot *ref `json:"base_root,omitempty"`

	FinishedAt time.Time `json:"finished_at,omitzero"`
	Data       int64     `json:"data_bytes,omitempty"`
	Read       int64     `json:"read_bytes,omitempty"`
	Uploaded   int64     `json:"uploaded_bytes,omitempty"`
}

// MarshalText implements encoding.TextMarshaler.
func (r *ref) MarshalText() ([]byte, error) { return fmt.Appendf(nil, "%x-%x", r.owner, r.hash), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (r *ref) UnmarshalText(text []byte) error {
	raw, err := hex.DecodeString(strings.Replace(string(text), "-", "", 1))
	if err != nil || len(raw) != len(r.owner)+len(r.hash) {
		return fmt.Errorf("%w: not a reference to an object", block.ErrInvalid)
	}
	*r = ref{owner(raw), digest(raw[len(r.owner):])}
	return nil
}

func (s Snapshot) validate() error {
	text := s.ClusterID + s.VolumeID + s.VolumeName + s.SnapshotID + s.SnapshotName + s.FSType +
		s.FormatState + s.Schedule + s.ClaimNamespace + s.ClaimName + s.GroupID + s.GroupName + s.RestoredFrom + s.ClonedFrom +
		s.OverwrittenFrom + s.FormerClaim + string(s.Policy)
	switch {
	case s.VolumeID == "" || s.SnapshotID == "":
		return fmt.Errorf("%w: a backup needs the ids of a volume and a snapshot", block.ErrInvalid)
	case s.Size <= 0 || s.Size > maxSnapshotSize:
		return fmt.Errorf("%w: a backup holds from 1 byte to 256 TiB, not %d bytes", block.ErrInvalid, s.Size)
	case len(text) > 4096:
		return fmt.Errorf("%w: the names and ids of a backup exceed 4096 bytes", block.ErrTooLarge)
	}
	return nil
}

func parseRecord(id backupID, kind string, data []byte) (record, error) {
	key := id.record(kind)
	if err := checkFormat(key, data); err != nil {
		return record{}, err
	}
	var rec record
	if json.Unmarshal(data, &rec) != nil || rec.ID != id.String() || rec.validate() != nil ||
		groupOf(rec.VolumeID) != id.group || CheckID(rec.Chain) != nil || kind == manifestRecord && rec.Root == nil {
		return record{}, damaged(key, "has an invalid field")
	}
	return rec, nil
}

func (r *Repository) readRecord(ctx context.Context, id backupID, kind string) (record, error) {
	data, _, err := r.read(ctx, id.record(kind), maxRecord)
	if err != nil {
		return record{}, err
	}
	return parseRecord(id, kind, data)
}

// writeRecord returns the record's content.
func (r *Repository) writeRecord(ctx context.Context, id backupID, kind string, rec any) ([]byte, error) {
	data, err := json.Marshal(rec)
	if err != nil {
		return nil, fmt.Errorf("%w: the description of backup %s: %v", block.ErrInvalid, id, err)
	}
	_, err = r.write(ctx, id.record(kind), data)
	return data, err
}

// known is what the records say about a backup that was not deleted.
type known struct {
	record  // the manifest of a finished backup, or else the start record
	id      backupID
	state   State
	problem error // why it is Unreadable
	suspect bool
	// deletedAt is when the volume was deleted. Only a listing reads it.
	deletedAt time.Time
	salvage   *salvage // of an Unfinished backup that has ended as an incomplete one
	// copy is the entry of a Finished backup for the summary, if the catalog is of one group. copied
	// means that the summary has it.
	copy   summarized
	copied bool
}

func public(all []known) []Backup {
	backups := make([]Backup, len(all))
	for i, k := range all {
		backups[i] = k.public()
	}
	return backups
}

func (k known) public() Backup {
	k = k.salvaged()
	b := Backup{
		ID: k.id.String(), State: k.state, Snapshot: k.Snapshot, Format: k.Format, Base: k.Base, StartedAt: k.StartedAt,
		FinishedAt: k.FinishedAt, Data: k.Data, Read: k.Read, Uploaded: k.Uploaded, Suspect: k.suspect,
		Missing: k.missing(), DeletedAt: k.deletedAt,
	}
	if k.problem != nil {
		b.Problem = k.problem.Error()
	}
	return b
}

// chain returns the id whose suspect record covers a readable backup.
func (k known) chain() backupID {
	id, _ := parseID(k.Chain) // checked by parseRecord
	return id
}

// baseID returns the id of the base, or zero.
func (k known) baseID() backupID {
	id, _ := parseID(k.Base)
	return id
}

func notFound(id backupID) error {
	return fmt.Errorf("%w: backup %s: it was deleted or never made (object %s is missing)", block.ErrNotFound, id, id.record(startRecord))
}

// describe reads the records of a backup whose start record the caller has seen.
func (r *Repository) describe(ctx context.Context, id backupID) (known, error) {
	k := known{id: id, state: Finished}
	manifest, _, err := r.read(ctx, id.record(manifestRecord), maxRecord)
	if isDamage(err) {
		manifest, err = r.restoreManifest(ctx, id, err)
	}
	if err == nil {
		k.copy = summarized{ID: id.String(), Manifest: manifest}
		k.record, err = parseRecord(id, manifestRecord, manifest)
	} else if isMissing(err) {
		k.state = Unfinished
		if k.record, err = r.readRecord(ctx, id, startRecord); err == nil {
			k.salvage, err = r.readSalvage(ctx, id)
		}
	}
	switch {
	case isMissing(err):
		return known{}, notFound(id)
	case isDamage(err), errors.Is(err, block.ErrFormat):
		return known{id: id, state: Unreadable, problem: err}, nil
	}
	return k, err
}

// checkAlive returns ErrNotFound if the backup was deleted.
func (r *Repository) checkAlive(ctx context.Context, id backupID) error {
	alive, err := exists(ctx, r.store, id.record(startRecord))
	if err == nil && !alive {
		return notFound(id)
	}
	return err
}

// load describes one backup. It looks for the start record last, because a deleted backup's process
// can still write a manifest.
func (r *Repository) load(ctx context.Context, id backupID) (known, error) {
	k, err := r.describe(ctx, id)
	if err != nil {
		return known{}, err
	}
	return k, r.checkAlive(ctx, id)
}

// catalog describes the backups whose records lie below the prefix, oldest first.
func (r *Repository) catalog(ctx context.Context, prefix string) ([]known, error) {
	listed, err := r.listRecords(ctx, prefix)
	if err != nil {
		return nil, err
	}
	all, err := r.describeAll(ctx, listed, listed.started())
	if err != nil || len(all) == len(listed.started()) {
		return all, err
	}
	// A listed backup that was not found counts as deleted only if new listings agree.
	again, err := r.listRecords(ctx, prefix)
	if err != nil {
		return nil, err
	}
	for _, k := range all {
		delete(listed, name{id: k.id, record: startRecord})
	}
	var unreadable []known // without a time, so they come first
	for _, id := range listed.started() {
		if again.has(id, startRecord) {
			unreadable = append(unreadable, denied(id, startRecord))
		}
	}
	return append(unreadable, all...), nil
}

// denied describes a backup with a record that the target lists, but claims not to have.
func denied(id backupID, kind string) known {
	return known{id: id, state: Unreadable, problem: damaged(id.record(kind), "is listed, but cannot be read")}
}

// recordSet holds the names of records, each with the version of its object.
type recordSet map[name]string

func (s recordSet) has(id backupID, kind string) bool {
	_, listed := s[name{id: id, record: kind}]
	return listed
}

func (s recordSet) version(id backupID, kind string) string { return s[name{id: id, record: kind}] }

// started returns the backups that have a start record, in the order of their ids.
func (s recordSet) started() (ids []backupID) {
	for n := range s {
		if n.record == startRecord {
			ids = append(ids, n.id)
		}
	}
	slices.SortFunc(ids, func(a, b backupID) int { return strings.Compare(a.String(), b.String()) })
	return ids
}

// listRecords returns the records that any of several listings shows.
func (r *Repository) listRecords(ctx context.Context, prefix string) (recordSet, error) {
	listed := recordSet{}
	for o, err := range relist(ctx, r.store, prefix) {
		if err != nil {
			return nil, err
		}
		if n, ok := parseKey(o.key); ok && !n.temporary {
			listed[n] = o.version
		}
	}
	return listed, nil
}

// describeAll describes those of some listed backups that still exist, oldest first. The ids are
// sorted.
func (r *Repository) describeAll(ctx context.Context, listed recordSet, ids []backupID) ([]known, error) {
	all := make([]known, len(ids))
	if err := r.describeFromSummaries(ctx, listed, ids, all); err != nil {
		return nil, err
	}
	work := r.newPipeline(ctx)
	defer work.stop()
	for i, id := range ids {
		k, deleted := &all[i], listed.has(id, deletedRecord)
		if k.copied && !deleted {
			continue
		}
		err := work.add(func(ctx context.Context) (err error) {
			if !k.copied {
				if *k, err = r.describe(ctx, id); errors.Is(err, block.ErrNotFound) {
					return nil
				}
				// A manifest outlives its start record, and retention deletes unfinished backups.
				if k.state == Unfinished && listed.has(id, manifestRecord) {
					*k = denied(id, manifestRecord)
				}
				k.copy.Version = listed.version(id, manifestRecord)
				if k.state != Finished || ids[0].group != ids[len(ids)-1].group {
					k.copy = summarized{}
				}
			}
			if err == nil && deleted {
				k.deletedAt, err = r.readDeletedAt(ctx, id)
			}
			return err
		}, nil)
		if err != nil {
			return nil, err
		}
	}
	if err := work.drain(); err != nil {
		return nil, err
	}
	all = slices.DeleteFunc(all, func(k known) bool { return k.state == "" })
	for i, k := range all {
		all[i].suspect = listed.has(k.chain(), suspectRecord)
	}
	sortKnown(all)
	return all, nil
}

func sortKnown(all []known) {
	slices.SortFunc(all, func(a, b known) int {
		return cmp.Or(a.StartedAt.Compare(b.StartedAt), slices.Compare(a.id.owner[:], b.id.owner[:]))
	})
	succession.Sort(all, known.Moment) // keeps that order among the backups of one snapshot
}

// List returns the backups of a volume, or of all volumes if volumeID is empty, in the order of
// their snapshots. It includes unfinished and unreadable ones.
func (r *Repository) List(ctx context.Context, volumeID string) ([]Backup, error) {
	prefix := recordRoot
	if volumeID != "" {
		prefix = groupOf(volumeID).records()
	}
	all, err := r.catalog(ctx, prefix)
	if err != nil {
		return nil, err
	}
	return public(slices.DeleteFunc(all, func(k known) bool { return volumeID != "" && k.VolumeID != volumeID && k.state != Unreadable })), nil
}

// Get returns one backup, in any state, or ErrNotFound.
func (r *Repository) Get(ctx context.Context, id string) (Backup, error) {
	parsed, err := parseID(id)
	if err != nil {
		return Backup{}, err
	}
	k, err := r.load(ctx, parsed)
	if err == nil && k.state != Unreadable {
		k.suspect, err = exists(ctx, r.store, k.chain().record(suspectRecord))
	}
	if err != nil {
		return Backup{}, err
	}
	return k.public(), nil
}

// deletion is the content of a deleted record. See "Deleted volumes" in FORMAT.md.
type deletion struct {
	At time.Time `json:"deleted_at"`
}

// SetDeletedAt records beside a backup when its volume was deleted. A zero time removes the record.
func (r *Repository) SetDeletedAt(ctx context.Context, id string, at time.Time) error {
	parsed, err := parseID(id)
	if err != nil {
		return err
	}
	key := parsed.record(deletedRecord)
	if at.IsZero() {
		return r.store.remove(ctx, key)
	}
	if _, err := r.writeRecord(ctx, parsed, deletedRecord, deletion{at.UTC()}); err != nil {
		return err
	}
	return r.removeLeftovers(ctx, parsed, key) // the backup may have been deleted meanwhile
}

// readDeletedAt returns zero for a damaged record, so that the volume counts as live.
func (r *Repository) readDeletedAt(ctx context.Context, id backupID) (time.Time, error) {
	data, err := r.readIfIntact(ctx, id.record(deletedRecord), maxRecord)
	var d deletion
	_ = json.Unmarshal(data, &d)
	return d.At, err
}
