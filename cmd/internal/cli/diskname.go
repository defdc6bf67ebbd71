package cli

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// diskListTimeout is short because status and events must also work without a Raft leader.
	diskListTimeout = time.Second
	// diskListMaxAge limits how often `events --follow` lists the disks.
	diskListMaxAge = 5 * time.Second
)

// diskNamer returns a function that turns a disk id into "node:path (short id)". It lists the disks
// only when it is called, and returns the id unchanged if it cannot find the disk.
func diskNamer(ctx context.Context, c metapb.MetadataClient) func(id string) string {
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

// resolveDisk returns the id of the disk given as NODE:PATH, as an id, or as a unique id prefix. It
// leaves the check of a full id to the metadata service.
func resolveDisk(ctx context.Context, c metapb.MetadataClient, given string) (string, error) {
	if _, err := block.ParseUUID(given); err == nil {
		return given, nil
	}
	d, err := findDisk(ctx, c, given)
	return d.GetId(), err
}

// findDisk returns the listed disk that is given as NODE:PATH, or as a unique id prefix.
func findDisk(ctx context.Context, c metapb.MetadataClient, given string) (*metapb.Disk, error) {
	r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
	if err != nil {
		return nil, err
	}
	return matchDisk(r.GetDisks(), given)
}

func matchDisk(disks []*metapb.Disk, given string) (*metapb.Disk, error) {
	var matches []*metapb.Disk
	for _, d := range disks {
		path, onNode := strings.CutPrefix(given, d.GetNode()+":")
		if onNode && filepath.Clean(path) == d.GetPath() || given != "" && strings.HasPrefix(d.GetId(), strings.ToLower(given)) {
			matches = append(matches, d)
		}
	}
	switch len(matches) {
	case 0:
		return nil, fmt.Errorf("%w: there is no disk %.80q: see `gabion disk list`, and give NODE:PATH or an id", block.ErrNotFound, given)
	case 1:
		return matches[0], nil
	}
	names := viewAll(func(d *metapb.Disk) string {
		return d.GetId() + choose(d.GetNode() == "", "", " ("+text.Quote(diskLocation(d))+")")
	}, matches)
	return nil, fmt.Errorf("%w: %.80q matches %d disks: use one of the ids %s", block.ErrInvalid, given, len(matches), strings.Join(names, ", "))
}

func diskLocation(d *metapb.Disk) string { return d.GetNode() + ":" + d.GetPath() }
