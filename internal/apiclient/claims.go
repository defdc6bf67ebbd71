package apiclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/base/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// VolumeByNameOrClaim looks for a name, and then for the claim NAMESPACE/NAME. asClaim reports that
// the result or the error is that of a claim. If both are absent, the error is that of the name.
func VolumeByNameOrClaim(ctx context.Context, c metapb.MetadataClient, typed string) (r *metapb.GetVolumeResponse, asClaim bool, err error) {
	r, ofName := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: typed}})
	if !errors.Is(ofName, block.ErrNotFound) || !MayBeClaim(typed) {
		return r, false, ofName
	}
	v, err := volumeOfClaim(ctx, c, typed)
	if v == nil {
		return nil, err != nil, cmp.Or(err, ofName)
	}
	r, err = c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: v.GetId()}})
	return r, true, err
}

// MayBeClaim reports whether a text can be NAMESPACE/NAME.
func MayBeClaim(typed string) bool { return strings.Contains(typed, "/") }

// volumeOfClaim returns the volume that records the claim NAMESPACE/NAME, or nil if there is none. It
// refuses to choose among several: the record stays when a volume is retained.
func volumeOfClaim(ctx context.Context, c metapb.MetadataClient, claim string) (*metapb.Volume, error) {
	volumes, err := ListVolumes(ctx, c, &metapb.ListVolumesRequest{})
	volumes = slices.DeleteFunc(volumes, func(v *metapb.Volume) bool { return v.GetClaim().Text() != claim })
	switch {
	case err != nil || len(volumes) == 0:
		return nil, err
	case len(volumes) == 1:
		return volumes[0], nil
	}
	var choices []string
	for _, v := range volumes {
		choices = append(choices, fmt.Sprintf("%s (created %s)", text.Quote(v.GetName()), time.Unix(0, v.GetCreatedAt()).UTC().Format(time.RFC3339)))
	}
	return nil, fmt.Errorf("%w: %d volumes record the claim %s: give the name of one, such as the claim's VOLUME in kubectl: %s",
		block.ErrInvalid, len(volumes), text.Quote(claim), text.FirstFew(choices, 10))
}

const (
	// claimListTimeout is short, because events must also be shown without a Raft leader.
	claimListTimeout = time.Second
	claimListPause   = 5 * time.Second
)

// Claims finds the claims of volumes for an output that has only their ids. It lists the volumes when
// it meets an unknown id, at most every few seconds. It is not safe for concurrent use.
type Claims struct {
	API metapb.MetadataClient

	byVolume map[string]string
	listedAt time.Time
}

// Of returns NAMESPACE/NAME, or "" if the volume has no claim, is deleted, or cannot be listed now.
func (c *Claims) Of(ctx context.Context, volumeID string) string {
	if claim, known := c.byVolume[volumeID]; known || volumeID == "" || time.Since(c.listedAt) < claimListPause {
		return claim
	}
	ctx, cancel := context.WithTimeout(ctx, claimListTimeout)
	defer cancel()
	volumes, err := ListVolumes(ctx, c.API, &metapb.ListVolumesRequest{})
	if c.listedAt = time.Now(); c.byVolume == nil {
		c.byVolume = map[string]string{}
	}
	if err == nil {
		c.byVolume[volumeID] = ""
	}
	for _, v := range volumes {
		c.byVolume[v.GetId()] = v.GetClaim().Text()
	}
	return c.byVolume[volumeID]
}
