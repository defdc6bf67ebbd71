package app

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// FindVolume resolves a name, an id or NAMESPACE/CLAIM to one volume, so that the caller can act on
// its id. It refuses text that could mean two volumes. For ids that includes deleted volumes,
// because a script may repeat a delete.
func (a *App) FindVolume(ctx context.Context, c *client.Client, text string) (*metapb.GetVolumeResponse, error) {
	withID := &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: text}}
	_, notID := block.ParseUUID(text)
	if a.byID {
		if notID != nil {
			return nil, process.Usagef("--id %.60q: a volume id must be a UUID: see `gabion volume list`", text)
		}
		return c.GetVolume(ctx, withID)
	}
	called, _, err := apiclient.VolumeByNameOrClaim(ctx, c, text)
	if notID != nil && errors.Is(err, block.ErrNotFound) {
		return nil, adviseUndelete(ctx, c, text, err)
	}
	if notID != nil || err != nil && !errors.Is(err, block.ErrNotFound) {
		return called, err
	}
	if err != nil {
		return c.GetVolume(ctx, withID)
	}
	other, err := c.LookupVolume(ctx, &metapb.LookupVolumeRequest{VolumeId: text})
	if err != nil {
		return nil, err
	}
	if s := other.GetState(); s == metapb.LookupVolumeResponse_LIVE || s == metapb.LookupVolumeResponse_TOMBSTONE {
		return nil, process.Usagef("%s is both the name of one volume and the id of another, possibly deleted, volume: write --id %s for the former, or add --id for the latter",
			text, called.GetVolume().GetId())
	}
	return called, nil
}

// adviseUndelete extends the error for a missing volume if it is only deleted.
func adviseUndelete(ctx context.Context, c *client.Client, typed string, missing error) error {
	switch deleted, _ := apiclient.DeletedAs(ctx, c, typed); len(deleted) { // on failure, the error stands alone
	case 0:
		return missing
	case 1:
		return WithAdvice(missing, fmt.Sprintf("It was deleted: `gabion volume undelete %s` brings it back", deleted[0].GetId()))
	}
	return WithAdvice(missing, "It was deleted: see `gabion volume deleted`")
}

// ClaimNamer returns a function that turns a volume's id into its claim, or "".
func ClaimNamer(ctx context.Context, c metapb.MetadataClient) func(volumeID string) string {
	claims := apiclient.Claims{API: c}
	return func(id string) string { return claims.Of(ctx, id) }
}

// RefByID refers to a volume by its id, which unlike its name is never reused.
func RefByID(v *metapb.GetVolumeResponse) *metapb.VolumeRef {
	return &metapb.VolumeRef{Id: v.GetVolume().GetId()}
}

// FindNode returns the node with this name, or ErrNotFound.
func FindNode(ctx context.Context, c *client.Client, name string) (*metapb.Node, error) {
	r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	for _, n := range r.GetNodes() {
		if n.GetName() == name {
			return n, nil
		}
	}
	return nil, fmt.Errorf("%w: there is no node %.60q: see `gabion node list`", block.ErrNotFound, name)
}

// FindNodeAndDisks returns a node, and its disks in order of path.
func FindNodeAndDisks(ctx context.Context, c *client.Client, name string) (*metapb.Node, []*metapb.Disk, error) {
	n, err := FindNode(ctx, c, name)
	if err != nil {
		return nil, nil, err
	}
	r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
	disks := slices.DeleteFunc(r.GetDisks(), func(d *metapb.Disk) bool { return d.GetNode() != name })
	slices.SortFunc(disks, func(x, y *metapb.Disk) int { return cmp.Compare(x.GetPath(), y.GetPath()) })
	return n, disks, err
}

const (
	// diskListTimeout is short because status and events must also work without a Raft leader.
	diskListTimeout = time.Second
	// diskListMaxAge limits how often `events --follow` lists the disks.
	diskListMaxAge = 5 * time.Second
)

// DiskNamer returns a function that turns a disk id into "node:path (short id)". It lists the disks
// only when it is called, and returns the id unchanged if it cannot find the disk.
func DiskNamer(ctx context.Context, c metapb.MetadataClient) func(id string) string {
	names := map[string]string{}
	var listedAt time.Time
	return func(id string) string {
		if time.Since(listedAt) > diskListMaxAge {
			ctx, cancel := context.WithTimeout(ctx, diskListTimeout)
			defer cancel()
			r, _ := c.ListDisks(ctx, &metapb.ListDisksRequest{}) // on failure, ids are shown
			for _, d := range r.GetDisks() {
				names[d.GetId()] = metadata.DiskName(d)
			}
			listedAt = time.Now()
		}
		return cmp.Or(names[id], id)
	}
}

// ResolveDisk returns the id of the disk that FindDisk would find. It leaves the check of a full
// id to the metadata service.
func ResolveDisk(ctx context.Context, c metapb.MetadataClient, given string) (string, error) {
	if _, err := block.ParseUUID(given); err == nil {
		return given, nil
	}
	d, err := FindDisk(ctx, c, given)
	return d.GetId(), err
}

// FindDisk returns the listed disk that is given as NODE:DEVICE, NODE:PATH, [NODE:]SERIAL or a unique
// id prefix.
func FindDisk(ctx context.Context, c metapb.MetadataClient, given string) (*metapb.Disk, error) {
	r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
	if err != nil {
		return nil, err
	}
	return MatchDisk(r.GetDisks(), given)
}

// MatchDisk is like FindDisk, among the given disks.
func MatchDisk(disks []*metapb.Disk, given string) (*metapb.Disk, error) {
	matches := slices.DeleteFunc(slices.Clone(disks), func(d *metapb.Disk) bool { return !namesDisk(given, d) })
	// A place means its present disk, and otherwise the one that has just left it.
	for _, outdated := range []func(*metapb.Disk) bool{
		func(d *metapb.Disk) bool { return d.GetNode() == "" },
		func(d *metapb.Disk) bool { return !d.GetSwapping() },
		func(d *metapb.Disk) bool { return d.GetNode() == "" && d.GetLost() && d.GetExtentGroups() == 0 },
	} {
		if rest := slices.DeleteFunc(slices.Clone(matches), outdated); len(rest) > 0 && strings.Contains(given, ":") {
			matches = rest
		}
	}
	switch len(matches) {
	case 0:
		return nil, fmt.Errorf("%w: there is no disk %.80q: see `gabion disk list`, and give NODE:DEVICE, NODE:PATH, a serial number or an id", block.ErrNotFound, given)
	case 1:
		return matches[0], nil
	}
	names := view.All(func(d *metapb.Disk) string {
		return d.GetId() + Choose(d.GetNode() == "", "", " ("+text.Quote(diskLocation(d))+")")
	}, matches)
	return nil, fmt.Errorf("%w: %.80q matches %d disks: use one of the ids %s", block.ErrInvalid, given, len(matches), strings.Join(names, ", "))
}

func namesDisk(given string, d *metapb.Disk) bool {
	rest, onNode := strings.CutPrefix(given, d.LastNode()+":")
	if !onNode && d.GetNode() == "" {
		rest, onNode = strings.CutPrefix(given, ":")
	}
	return rest != "" && (onNode && d.IsAt(filepath.Clean(rest)) ||
		strings.EqualFold(rest, d.GetLocation().GetSerial()) || strings.HasPrefix(d.GetId(), strings.ToLower(given)))
}

func diskLocation(d *metapb.Disk) string { return d.GetNode() + ":" + d.Place() }

// ListVolumes returns all volumes, with one call per page. The result is not nil.
func ListVolumes(ctx context.Context, c metapb.MetadataClient) ([]view.ListedVolume, error) {
	volumes := []view.ListedVolume{}
	err := apiclient.VolumePages(ctx, c, &metapb.ListVolumesRequest{Health: true}, func(page *metapb.ListVolumesResponse) {
		volumes = append(volumes, view.ListingOf(page)...)
	})
	return volumes, err
}

// PrefixHelp describes the flag --prefix of a group's restore.
const PrefixHelp = "`TEXT` before the original name of each restored volume"

// RestoreAdvice follows the error of one volume in a group's restore.
const RestoreAdvice = "The volumes that are restored already stay. Repeat the command for the others"

// CheckRestoredName refuses a name for a restored volume that is invalid, or that belongs to a
// volume which no earlier attempt has created. A group's restore checks all names first, so that a
// refusal leaves nothing behind. It returns the volume of an earlier attempt, if any.
func CheckRestoredName(ctx context.Context, c metapb.MetadataClient, name string, restored func(*metapb.Volume) bool) (*metapb.Volume, error) {
	if err := metadata.ValidateName(name); err != nil {
		return nil, err
	}
	r, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	switch {
	case errors.Is(err, block.ErrNotFound):
		return nil, nil
	case err == nil && !restored(r.GetVolume()):
		return nil, fmt.Errorf("%w: there is already a volume %s, so nothing was restored: choose other names with --prefix", block.ErrExists, text.Quote(name))
	}
	return r.GetVolume(), err
}
