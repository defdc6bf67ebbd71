package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/support"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/server/block"
)

const supportBundleHelp = `Save the state of the cluster in one archive, to attach to a bug report. FILE must
not exist; the default is gabion-support-TIME.tar.gz, and - is standard output.

The archive holds what the commands that only read would print, so read-only
credentials suffice. It has names, addresses and paths, but no tokens, keys, logs
or volume data. If a part fails, manifest.json says why, and the others are saved.
--timeout limits each part.`

// bundleView is the JSON of `gabion support-bundle`.
type bundleView struct {
	File string `json:"file"`
	*support.Bundle
}

func (a *app) supportBundleCommand() *cobra.Command {
	var metrics []string
	cmd := &cobra.Command{
		Use: "support-bundle [FILE]", Short: "Save the cluster's state, without secrets, for a bug report", Long: supportBundleHelp,
		Example: "  gabion support-bundle\n  gabion support-bundle outage.tar.gz --metrics n1:7480,n2:7480,n3:7480",
		Args:    cobra.MaximumNArgs(1),
		RunE: a.action(func(ctx context.Context, args []string) error {
			for _, address := range metrics {
				if process.CheckServers("--metrics", address) != nil {
					return process.Usagef("--metrics %.60q: must be HOST:PORT of a server's --http-port, such as 10.0.0.1:7480", address)
				}
			}
			now := time.Now()
			collect := func() (*support.Bundle, error) { return a.collectBundle(ctx, now, metrics) }
			switch {
			case len(args) == 0:
				return a.saveBundle(support.Name(now)+".tar.gz", collect)
			case args[0] != "-":
				return a.saveBundle(args[0], collect)
			case process.IsTerminal(a.out):
				return process.Usagef("standard output is a terminal: redirect it, or name a file")
			}
			b, err := collect()
			if err != nil {
				return err
			}
			return b.Write(a.out)
		}),
	}
	cmd.Flags().StringSliceVar(&metrics, "metrics", nil, "also save the metrics of the servers or CSI plugins at these HTTP addresses, `HOST:PORT[,...]`")
	return cmd
}

// saveBundle creates the file first, so that a bad name fails at once. It removes an incomplete file.
func (a *app) saveBundle(path string, collect func() (*support.Bundle, error)) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	switch {
	case errors.Is(err, fs.ErrExist):
		return fmt.Errorf("%w: %s: choose another name", block.ErrExists, text.Quote(path))
	case err != nil:
		return fmt.Errorf("%w: cannot create the bundle: %w", block.ErrInvalid, err)
	}
	b, err := collect()
	if err != nil {
		return errors.Join(err, f.Close(), os.Remove(path))
	}
	if err := errors.Join(b.Write(f), f.Close()); err != nil {
		return errors.Join(fmt.Errorf("%w: cannot write the bundle: %w", block.ErrIO, err), os.Remove(path))
	}
	return a.printLine(bundleView{path, b},
		fmt.Sprintf("saved %d of %d parts in %s", len(b.Parts)-len(failedParts(b)), len(b.Parts), text.Quote(path)))
}

// collectBundle fails only if it is interrupted, or learns nothing about the cluster.
func (a *app) collectBundle(ctx context.Context, now time.Time, metrics []string) (b *support.Bundle, err error) {
	local := a.commandPart("version.json", "version -o json", nil)
	collect := func(ctx context.Context, cluster []support.Part) {
		parts := append([]support.Part{local}, cluster...)
		for _, address := range slices.Compact(slices.Sorted(slices.Values(metrics))) {
			parts = append(parts, support.Metrics(strings.TrimSpace(address), a.timeout))
		}
		b = support.Collect(ctx, now, parts)
	}
	unreachable := a.withClientFor(ctx, 0, func(ctx context.Context, c *client.Client) error {
		collect(ctx, a.clusterParts(c))
		return nil
	})
	if unreachable != nil {
		if len(metrics) == 0 || errors.Is(unreachable, process.ErrUsage) {
			return nil, unreachable
		}
		collect(ctx, []support.Part{{File: "status.json", Source: "the metadata service", Collect: func(context.Context, io.Writer) error { return unreachable }}})
	}
	failed := failedParts(b)
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case len(failed) == len(b.Parts)-1: // all but the local part
		return nil, fmt.Errorf("no part of the bundle could be collected: %s", failed[0].Error)
	}
	files := map[string][]string{} // by error
	for _, e := range failed {
		files[e.Error] = append(files[e.Error], e.File)
	}
	for _, problem := range slices.Sorted(maps.Keys(files)) {
		a.notice(fmt.Sprintf("the bundle lacks %s: %s", strings.Join(files[problem], ", "), problem))
	}
	return b, nil
}

func failedParts(b *support.Bundle) []support.Entry {
	return slices.DeleteFunc(slices.Clone(b.Parts), func(e support.Entry) bool { return e.Error == "" })
}
