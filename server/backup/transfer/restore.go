package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Restore creates a volume with the content of a backup. The backup supplies what the request leaves
// unset of size, block size, encryption and file system; a requested size excludes the encryption
// header. Repeating the call resumes, or returns the finished volume if that still has the content.
func (c Cluster) Restore(ctx context.Context, repo *backup.Repository, id string, in *metapb.CreateVolumeRequest, o Options) (*metapb.Volume, error) {
	b, err := Restorable(ctx, repo, id)
	if err != nil && !o.accepts(b) {
		return nil, err
	}
	v, err := c.createFor(ctx, b, in, &metapb.Load{Origin: "backup " + b.ID})
	if err != nil {
		return v, err
	}
	if !v.Loading() {
		return v, c.checkLoaded(ctx, v, func(d *device) error {
			return repo.Update(ctx, id, readOnly{mirror{d}}, backup.UpdateOptions{Progress: o.Progress})
		})
	}
	return c.load(ctx, v, backupInto(repo, b, o), o.Progress)
}

// createFor creates the volume that a load restores a backup into, or finds it.
func (c Cluster) createFor(ctx context.Context, b backup.Backup, in *metapb.CreateVolumeRequest, load *metapb.Load) (*metapb.Volume, error) {
	in, err := requestFor(b, in)
	if err != nil {
		return nil, err
	}
	in.Load = load
	v, err := c.create(ctx, in)
	taken := fmt.Errorf("%w: the name %q is taken: use another name, or replace that volume's content with --in-place", block.ErrExists, in.GetName())
	if v.GetOverwrite().GetRunning() { // its load is like this one, but the volume has older content
		return nil, taken
	}
	if !errors.Is(err, block.ErrExists) {
		return v, err
	}
	// The refusal advises to request the same settings, which helps only if the volume has this load.
	switch v, _ = c.named(ctx, in.GetName()); {
	case v == nil || v.GetLoad().Content() == load.Content():
		return nil, err
	case v.GetLoad().BackupID() != b.ID || v.GetOverwrite().GetRunning():
		return nil, taken
	case v.Loading():
		return nil, fmt.Errorf("%w: volume %q is being restored from backup %s in another way: repeat the command that began it, or delete the volume",
			block.ErrExists, in.GetName(), b.ID)
	}
	return v, checkWhole(v)
}

// CheckRequest returns why the requested volume could not hold a backup, or nil.
func CheckRequest(b backup.Backup, in *metapb.CreateVolumeRequest) error {
	_, err := requestFor(b, in)
	return err
}

// requestFor returns a copy of a request, completed for a volume that can hold a backup.
func requestFor(b backup.Backup, in *metapb.CreateVolumeRequest) (_ *metapb.CreateVolumeRequest, err error) {
	in = proto.CloneOf(in)
	in.Policy = cmp.Or(in.Policy, &metapb.Policy{})
	p := in.Policy
	p.BlockSize, p.Encrypted, p.FsType = cmp.Or(p.BlockSize, uint32(b.BlockSize)), p.Encrypted || b.Encrypted, cmp.Or(p.FsType, b.FSType)
	if in.Size, err = p.StoredSize(in.Size); err != nil {
		return nil, err
	}
	in.Size = cmp.Or(in.Size, b.Size)
	return in, fits(b, in.Size, p)
}

// create creates the volume of a load, or finds the one that an earlier attempt created.
func (c Cluster) create(ctx context.Context, in *metapb.CreateVolumeRequest) (*metapb.Volume, error) {
	v, err := call(ctx, c.API.CreateVolume, in)
	if err == nil && !v.Loading() {
		return v, checkWhole(v)
	}
	return v, err
}

// Fill restores a backup into a volume that has an unfinished load, or resumes that. It records any
// failure in the load, unless ctx has ended.
func (c Cluster) Fill(ctx context.Context, repo *backup.Repository, id string, v *metapb.Volume, report backup.ProgressFunc) (*metapb.Volume, error) {
	b, err := Restorable(ctx, repo, id)
	if err == nil {
		err = fits(b, v.GetSize(), v.GetPolicy())
	}
	if err == nil && v.GetLoad().GetLive() && b.Data > 0 { // a blank backup leaves the volume formattable
		var begun *metapb.Volume
		if begun, err = c.beginFill(ctx, repo, b, v, report); err == nil || errors.Is(err, block.ErrStale) {
			return begun, err
		}
	} else if err == nil {
		write := backupInto(repo, b, Options{})
		if v.GetOverwrite().GetRunning() && !discarding(v) {
			write = differencesOf(repo, b.ID, "")
		}
		return c.load(ctx, v, write, report)
	}
	if ctx.Err() == nil && metadata.FailureText(err.Error()) != v.GetLoad().GetFailure() {
		if failure := c.Fail(ctx, v, err); failure != nil {
			c.noticef("cannot record why the restore of volume %q failed: %v", v.GetName(), failure)
		}
	}
	return nil, err
}

// RestoreFile writes a backup as a raw image. It needs no cluster. Repeating the call resumes.
func RestoreFile(ctx context.Context, repo *backup.Repository, id string, to Destination, o Options) (Written, error) {
	b, err := Restorable(ctx, repo, id)
	if err != nil && !o.accepts(b) {
		return Written{}, err
	}
	out, err := to.openFor(o)
	if err != nil {
		return Written{}, err
	}
	defer out.release()
	err = fillOutput(ctx, out, "backup "+b.ID, b.Size, contentOf(repo, b, o), o.Progress)
	return Written{to.Path, b.Size, b.BlockSize, b.TakenAt}.publish(out, err)
}

// catalogue is a repository that this process or a server has open.
type catalogue interface {
	Get(ctx context.Context, id string) (backup.Backup, error)
}

// Restorable returns a backup that can be restored whole. It returns an incomplete backup together
// with its error.
func Restorable(ctx context.Context, repo catalogue, id string) (backup.Backup, error) {
	b, err := repo.Get(ctx, id)
	switch {
	case errors.Is(err, block.ErrNotFound):
		return b, fmt.Errorf("%w %s: see `gabion backup list --target TARGET`", errNoBackup, id)
	case err != nil:
		return b, err
	case b.State == backup.Unreadable:
		return b, fmt.Errorf("%w: backup %s is unreadable: %s", block.ErrCorrupt, id, b.Problem)
	case b.State == backup.Incomplete:
		return b, b.CheckWhole()
	case b.State == backup.Unfinished:
		return b, fmt.Errorf("%w: backup %s is unfinished: choose a finished one from `gabion backup list --target TARGET`", block.ErrPrecondition, id)
	}
	return b, nil
}

// fits checks that a backup's content would be usable in a volume.
func fits(b backup.Backup, size int64, p *metapb.Policy) error {
	var want string
	switch {
	case p.GetEncrypted() != b.Encrypted:
		want = fmt.Sprintf("encrypted %t", b.Encrypted)
	case size < b.Size:
		want = fmt.Sprintf("at least %d bytes, not %d", p.UsableSize(b.Size), p.UsableSize(size))
	case int(p.GetBlockSize()) != b.BlockSize:
		want = fmt.Sprintf("block size %d, not %d", b.BlockSize, p.GetBlockSize())
	case p.GetFsType() != "" && b.FSType != "" && p.GetFsType() != b.FSType:
		want = fmt.Sprintf("file system %s, not %s", b.FSType, p.GetFsType())
	default:
		return nil
	}
	return fmt.Errorf("%w: backup %s of volume %q needs a volume with %s", block.ErrInvalid, b.ID, b.VolumeName, want)
}

func contentOf(repo *backup.Repository, b backup.Backup, o Options) content {
	return func(ctx context.Context, to backup.Sink, from int64, report backup.ProgressFunc) error {
		if from >= b.Size {
			return b.Missing.Err()
		}
		return repo.Restore(ctx, b.ID, to, backup.RestoreOptions{From: from, Progress: report, AllowIncomplete: o.AllowIncomplete})
	}
}
