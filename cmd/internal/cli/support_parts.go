package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/cmd/internal/support"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// maxDetailed is the number of unhealthy volumes that a bundle describes in full, with one call each.
const maxDetailed = 100

// clusterParts lists what a bundle reads from the cluster. Every part is output of the command line,
// never a raw reply: some replies hold the digests of tokens, or sealed keys.
func (a *app) clusterParts(c *client.Client) []support.Part {
	return []support.Part{
		a.commandPart("status.json", "status -o json", c),
		a.commandPart("status.txt", "status --all", c),
		a.commandPart("nodes.json", "node list -o json", c),
		a.commandPart("disks.json", "disk list -o json", c),
		a.commandPart("volumes.json", "volume list -o json", c),
		a.commandPart("snapshots.json", "snapshot list -o json", c),
		a.commandPart("events.txt", "events", c),
		a.commandPart("events.jsonl", "events --raw -o json", c),
		a.commandPart("traffic.json", "top --once --limit 100 -o json", c),
		a.commandPart("rebalance.json", "rebalance -o json", c),
		a.commandPart("tls.json", "tls status -o json", c),
		a.commandPart("credentials.json", "credentials list -o json", c),
		a.commandPart("recovery.json", "recovery status -o json", c),
		a.part("unhealthy-volumes.json", "gabion volume show NAME -o json", c, func(ctx context.Context, run *app) error {
			return run.withClient(ctx, func(ctx context.Context, c *client.Client) error { return run.printUnhealthy(ctx, c) })
		}),
	}
}

func (a *app) commandPart(file, line string, c *client.Client) support.Part {
	return a.part(file, "gabion "+line, c, func(ctx context.Context, run *app) error {
		root := run.rootCommand()
		root.SetArgs(append(strings.Fields(line), "--server="+a.servers, "--credentials="+a.credentials, "--timeout="+a.timeout.String()))
		return root.ExecuteContext(ctx)
	})
}

// part calls f with an app of its own, which prints to the part's file and uses the connection c.
func (a *app) part(file, source string, c *client.Client, f func(ctx context.Context, run *app) error) support.Part {
	return support.Part{File: file, Source: source, Collect: func(ctx context.Context, w io.Writer) error {
		run := a.fork(w, c)
		if err := f(ctx, run); err != nil {
			return errors.New(run.errorMessage(err))
		}
		return nil
	}}
}

// printUnhealthy prints the details of the volumes in the worst states. It prints those that it has
// read even if it fails.
func (a *app) printUnhealthy(ctx context.Context, c *client.Client) error {
	volumes, err := listVolumes(ctx, c)
	if err != nil {
		return err
	}
	if lacksHealth(volumes) {
		return errNoHealth
	}
	volumes = slices.DeleteFunc(volumes, func(v listedVolume) bool { return v.Health == healthy })
	slices.SortStableFunc(volumes, func(x, y listedVolume) int {
		return cmp.Compare(slices.Index(healthNames, y.Health), slices.Index(healthNames, x.Health))
	})
	details := []volumeDetails{}
	for _, v := range volumes[:min(len(volumes), maxDetailed)] {
		r, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: v.ID}})
		switch {
		case err == nil:
			details = append(details, viewDetails(r))
		case !errors.Is(err, block.ErrNotFound): // it may have been deleted since
			return cmp.Or(writeJSON(a.out, details, "  "), fmt.Errorf("volume %s: %w", v.ID, err))
		}
	}
	return writeJSON(a.out, details, "  ")
}
