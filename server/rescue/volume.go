package rescue

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
)

// Volume describes a volume or snapshot, as far as a set of disks knows it.
type Volume struct {
	ID    block.VolumeID `json:"id"`
	Name  string         `json:"name,omitempty"`
	Claim string         `json:"claim,omitempty"` // NAMESPACE/NAME
	// Kind is "volume" or "snapshot". It is empty if no disk has a layout record.
	Kind      string    `json:"kind,omitempty"`
	Size      int64     `json:"size"`                 // 0 if no image is usable
	BlockSize int       `json:"block_size,omitempty"` // 0 if no layout record has it
	CreatedAt time.Time `json:"-"`                    // zero without a layout record
	Encrypted bool      `json:"encrypted,omitempty"`
	Disks     []string  `json:"disks,omitempty"` // the paths of those with a usable image
	// Needs lists the disks whose absence, age or damage prevents a proof.
	Needs  []block.DiskID `json:"needs_disks,omitempty"`
	Notes  []string       `json:"notes,omitempty"`
	Whole  bool           `json:"whole"` // no range has a problem
	Ranges []Range        `json:"ranges,omitempty"`
}

// volume is a Volume with its images open.
type volume struct {
	Volume
	geometry block.Geometry
	replicas []*replica // the newest first
	proof    block.Proof
	record   *metapb.Volume // as the newest layout record describes it; nil if none does
	disks    *Disks
}

// replica is a volume's image on one disk.
type replica struct {
	disk   *disk
	image  *image.OfflineImage
	groups []block.GroupIndex // of which it has records
}

// compareAge is negative if r is newer than o, by the generation of its data and then by its record.
func (r *replica) compareAge(o *replica) int {
	a, b := r.image.Evidence, o.image.Evidence
	return cmp.Or(cmp.Compare(b.Content, a.Content), cmp.Compare(b.Stamp, a.Stamp), b.Layout.Compare(a.Layout))
}

func (r *replica) doubt() string { return "on " + r.disk.path + ", " + r.image.Doubt }

// openVolume opens a volume's images. One that cannot be opened becomes a note.
func (d *Disks) openVolume(id block.VolumeID) *volume {
	v := &volume{Volume: Volume{ID: id}, geometry: d.all[0].Geometry, disks: d}
	var described image.Description
	var evidence []block.Evidence
	for _, one := range d.all {
		if slices.Contains(one.quarantined, id) {
			v.note("%s has a quarantined image, which is not used", one.path)
		}
		if !slices.Contains(one.images, id) {
			continue
		}
		if desc, err := one.Describe(id); err == nil && (described.Name == "" || desc.Version > described.Version) {
			described = desc
		}
		r, err := openReplica(one, id)
		if err != nil {
			v.note("the image on %s is not used: %v", one.path, err)
			continue
		}
		if r.image.Doubt != "" {
			v.note("%s", r.doubt())
		}
		v.replicas, v.Disks, evidence = append(v.replicas, r), append(v.Disks, one.path), append(evidence, r.image.Evidence)
		v.Size = max(v.Size, r.image.Size)
	}
	slices.SortFunc(v.replicas, func(a, b *replica) int { return cmp.Or(a.compareAge(b), a.disk.Disk.Compare(b.disk.Disk.UUID)) })
	v.Name, v.proof = described.Name, block.Prove(evidence)
	if l := v.proof.Layout; l != nil {
		v.Name, v.Kind, v.Size, v.Encrypted = cmp.Or(l.Name, v.Name), "volume", max(v.Size, l.Size), l.Encrypted
		if l.Snapshot {
			v.Kind = "snapshot"
		}
		v.record, _ = metapb.ParseDescription(id, l.Description) // it may be empty, and then says nothing
		v.BlockSize, v.Claim = int(v.record.GetPolicy().GetBlockSize()), v.record.GetClaim().Text()
		v.CreatedAt = time.Unix(0, v.record.GetCreatedAt())
	}
	v.explainProof()
	return v
}

func openReplica(d *disk, id block.VolumeID) (*replica, error) {
	img, err := d.Image(id)
	if err != nil {
		return nil, err
	}
	groups, err := img.ExtentGroups()
	if err != nil {
		img.Close()
		return nil, err
	}
	return &replica{disk: d, image: img, groups: groups}, nil
}

func (v *volume) note(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(v.Notes, text) {
		v.Notes = append(v.Notes, text)
	}
}

// explainProof lists the disks that the proof lacks, and those that it found outdated.
func (v *volume) explainProof() {
	var stale []block.DiskID
	collect := func(all, more []block.DiskID) []block.DiskID {
		for _, id := range more {
			if !slices.Contains(all, id) {
				all = append(all, id)
			}
		}
		return all
	}
	for _, group := range v.proof.ExtentGroups {
		v.Needs, stale = collect(v.Needs, group.Needs), collect(stale, group.Stale)
	}
	for _, id := range stale {
		v.note("the replica on %s is stale", v.disks.name(id))
	}
	for _, r := range v.replicas {
		l, id := v.proof.Layout, r.disk.Disk
		if r.image.Evidence.Layout.Compare(l) < 0 && l.Replica(id).In && !slices.Contains(stale, id) {
			v.note("%s lacks the newest layout record; if it was restored from a copy, it may lack data too", r.disk.path)
		}
	}
}

// name returns the path of a disk, or its id if it is absent.
func (d *Disks) name(id block.DiskID) string {
	for _, one := range d.all {
		if one.Disk == id {
			return one.path
		}
	}
	return "absent disk " + id.String()
}

// survey returns the volume with the problems that its records reveal.
func (v *volume) survey() Volume {
	found := ranges{}
	for p := range v.pieces {
		if p.Problem != "" {
			found.add(p.Range)
		}
	}
	return v.with(found)
}

// with returns the volume with the problems of its ranges, and with those of all of it.
func (v *volume) with(found ranges) Volume {
	out := v.Volume
	out.Ranges = found.sorted()
	if doubts := v.disks.Doubts; len(doubts) > 0 && v.Size > 0 {
		out.Ranges = slices.DeleteFunc(out.Ranges, func(r Range) bool { return r.Problem == Unproven })
		out.Ranges = slices.Insert(out.Ranges, 0, Range{Length: v.Size, Problem: Unproven, Detail: doubts[0]})
	}
	if v.record.Loading() {
		detail := "the disks do not show that its restore or import finished, so it may be partial; it came from " + v.record.GetLoad().Content()
		out.Ranges = slices.Insert(out.Ranges, 0, Range{Length: v.Size, Problem: Unfinished, Detail: detail})
	}
	out.Whole = len(out.Ranges) == 0 && v.Size > 0
	return out
}

// fingerprint changes when the set of images changes, any file that they read, or the doubts about
// them or their mounts.
func (v *volume) fingerprint() string {
	text := fmt.Sprintln(v.ID, v.Size, v.disks.Doubts)
	for _, r := range v.replicas {
		text += fmt.Sprintln(r.disk.Disk, r.image.Evidence.Content, r.image.Changed) + r.image.Doubt
	}
	if l := v.proof.Layout; l != nil {
		text += fmt.Sprintln(l.Generation, l.Serial, v.Needs)
	}
	return fmt.Sprintf("%x", sha256.Sum256([]byte(text)))
}

func (v *volume) close() {
	for _, r := range v.replicas {
		r.image.Close()
	}
}
