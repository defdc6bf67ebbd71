package apiclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// VolumePages calls visit with each page of a listing. It modifies the request's StartingToken.
func VolumePages(ctx context.Context, c metapb.MetadataClient, in *metapb.ListVolumesRequest, visit func(*metapb.ListVolumesResponse)) error {
	for {
		page, err := c.ListVolumes(ctx, in)
		if err != nil {
			return err
		}
		visit(page)
		if in.StartingToken = page.GetNextToken(); in.StartingToken == "" {
			return nil
		}
	}
}

// ListVolumes returns the volumes of all pages, or with an error those that it has read.
func ListVolumes(ctx context.Context, c metapb.MetadataClient, in *metapb.ListVolumesRequest) (all []*metapb.Volume, err error) {
	err = VolumePages(ctx, c, in, func(page *metapb.ListVolumesResponse) { all = append(all, page.GetVolumes()...) })
	return all, err
}

// ListDeleted returns the deleted volumes that match, the oldest first.
func ListDeleted(ctx context.Context, c metapb.MetadataClient, match func(*metapb.Volume) bool) ([]*metapb.Volume, error) {
	list, err := ListVolumes(ctx, c, &metapb.ListVolumesRequest{Deleted: true})
	list = slices.DeleteFunc(list, func(v *metapb.Volume) bool { return !match(v) })
	slices.SortStableFunc(list, func(a, b *metapb.Volume) int {
		return cmp.Compare(a.GetDeletion().GetDeletedAt(), b.GetDeletion().GetDeletedAt())
	})
	return list, err
}

// DeletedAs returns the deleted volumes with an id, a name, a former name or a claim.
func DeletedAs(ctx context.Context, c metapb.MetadataClient, typed string) ([]*metapb.Volume, error) {
	return ListDeleted(ctx, c, func(v *metapb.Volume) bool {
		return typed != "" && slices.Contains([]string{v.GetId(), v.GetName(), v.GetDeletion().GetName(), v.GetClaim().Text()}, typed)
	})
}

// Group returns all members of the group snapshot with an id or, failing that, a name, in the order
// of their sources' names. It returns ErrNotFound if there is none.
func Group(ctx context.Context, c metapb.MetadataClient, idOrName string) ([]*metapb.Volume, error) {
	list, err := ListVolumes(ctx, c, &metapb.ListVolumesRequest{Snapshots: true, Group: idOrName})
	if err != nil {
		return nil, err
	}
	groups := Groups(list) // the filter matches one group by its id and another by its name
	for _, key := range []func(*metapb.SnapshotGroup) string{(*metapb.SnapshotGroup).GetId, (*metapb.SnapshotGroup).GetName} {
		for _, members := range groups {
			if key(members[0].GetSource().GetGroup()) == idOrName {
				return members, nil
			}
		}
	}
	return nil, fmt.Errorf("%w: there is no group snapshot %.140q: see `gabion snapshot group list`", block.ErrNotFound, idOrName)
}

// Groups returns the members of the group snapshots in a listing, by the group's name and then the
// source's. It omits a group that was created or deleted between two pages.
func Groups(snapshots []*metapb.Volume) (groups [][]*metapb.Volume) {
	byID := map[string][]*metapb.Volume{}
	for _, s := range snapshots {
		if g := s.GetSource().GetGroup(); g != nil {
			if byID[g.Id] = append(byID[g.Id], s); len(byID[g.Id]) == g.Members() {
				groups = append(groups, byID[g.Id])
			}
		}
	}
	for _, members := range groups {
		slices.SortStableFunc(members, func(a, b *metapb.Volume) int { return cmp.Compare(a.Source.VolumeName, b.Source.VolumeName) })
	}
	slices.SortFunc(groups, func(a, b []*metapb.Volume) int { return cmp.Compare(a[0].Source.Group.Name, b[0].Source.Group.Name) })
	return groups
}

// VolumeByNameOrClaim finds a volume by its name, or by its claim as NAMESPACE/NAME. It refuses text
// that could mean two volumes. asClaim reports that the result or the error is that of a claim. If
// both are absent, the error is that of the name.
func VolumeByNameOrClaim(ctx context.Context, c metapb.MetadataClient, typed string) (r *metapb.GetVolumeResponse, asClaim bool, err error) {
	r, ofName := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: typed}})
	if ofName != nil && !errors.Is(ofName, block.ErrNotFound) || !MayBeClaim(typed) {
		return r, false, ofName
	}
	volumes, err := ListVolumes(ctx, c, &metapb.ListVolumesRequest{})
	if ofName == nil && errors.Is(err, block.ErrPermission) { // a node's credential finds only names
		return r, false, nil
	}
	named := r.GetVolume()
	volumes = slices.DeleteFunc(volumes, func(v *metapb.Volume) bool { return v.GetClaim().Text() != typed || v.GetId() == named.GetId() })
	switch {
	case err != nil:
		return nil, true, err
	case len(volumes) == 0:
		return r, false, ofName
	case named != nil:
		return nil, true, ambiguous(typed, append(volumes, named))
	case len(volumes) > 1:
		return nil, true, ambiguous(typed, volumes)
	}
	r, err = c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: volumes[0].GetId()}})
	return r, true, err
}

// MayBeClaim reports whether a text can be NAMESPACE/NAME.
func MayBeClaim(typed string) bool { return strings.Contains(typed, "/") }

func ambiguous(typed string, volumes []*metapb.Volume) error {
	var choices []string
	for _, v := range volumes {
		choices = append(choices, fmt.Sprintf("%s (%s, created %s)", v.GetId(), text.Quote(v.GetName()), time.Unix(0, v.GetCreatedAt()).UTC().Format(time.RFC3339)))
	}
	return fmt.Errorf("%w: %d volumes have the claim or the name %s: give the id of one, such as that whose name is the claim's VOLUME in kubectl: %s",
		block.ErrInvalid, len(volumes), text.Quote(typed), text.FirstFew(choices, 10))
}

const (
	// claimListTimeout is short, because events must also be shown without a Raft leader.
	claimListTimeout = time.Second
	claimListPause   = 5 * time.Second
	claimListMaxAge  = time.Minute // a volume's claim can change
)

// Claims finds the claims of volumes for an output that has only their ids. It lists the volumes when
// it meets an unknown id or its list is old, at most every few seconds. It is not safe for concurrent
// use.
type Claims struct {
	API metapb.MetadataClient

	byVolume map[string]string
	listedAt time.Time
}

// Of returns NAMESPACE/NAME, or "" if the volume has no claim, is deleted, or cannot be listed now.
func (c *Claims) Of(ctx context.Context, volumeID string) string {
	age := time.Since(c.listedAt)
	if claim, known := c.byVolume[volumeID]; known && age < claimListMaxAge || volumeID == "" || age < claimListPause {
		return claim
	}
	ctx, cancel := context.WithTimeout(ctx, claimListTimeout)
	defer cancel()
	volumes, err := ListVolumes(ctx, c.API, &metapb.ListVolumesRequest{})
	if c.listedAt = time.Now(); c.byVolume == nil {
		c.byVolume = map[string]string{}
	}
	if _, known := c.byVolume[volumeID]; err == nil && !known {
		c.byVolume[volumeID] = ""
	}
	for _, v := range volumes {
		c.byVolume[v.GetId()] = v.GetClaim().Text()
	}
	return c.byVolume[volumeID]
}
