package app

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// This file has what the commands for group snapshots and for their backups share.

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

// CompleteGroup completes the name of a group snapshot.
func (a *App) CompleteGroup(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completions(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		snapshots, err := apiclient.ListVolumes(ctx, c, &metapb.ListVolumesRequest{Snapshots: true})
		name := func(members []*metapb.Volume) string { return members[0].GetSource().GetGroup().GetName() }
		return view.All(name, apiclient.Groups(snapshots)), err
	})
}
