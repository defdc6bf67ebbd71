package monitor

import (
	"archive/tar"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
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
	*bundle
}

// rootFunc returns a new root command.
type rootFunc = func(*app.App) *cobra.Command

// SupportBundleCommand returns `gabion support-bundle`, which runs other commands of newRoot.
func SupportBundleCommand(a *app.App, newRoot rootFunc) *cobra.Command {
	var metrics []string
	cmd := &cobra.Command{
		Use: "support-bundle [FILE]", Short: "Save the cluster's state, without secrets, for a bug report", Long: supportBundleHelp,
		Example: "  gabion support-bundle\n  gabion support-bundle outage.tar.gz --metrics n1:7480,n2:7480,n3:7480",
		Args:    cobra.MaximumNArgs(1),
		RunE: a.Action(func(ctx context.Context, args []string) error {
			for _, address := range metrics {
				if process.CheckServers("--metrics", address) != nil {
					return process.Usagef("--metrics %.60q: must be HOST:PORT of a server's --http-port, such as 10.0.0.1:7480", address)
				}
			}
			now := time.Now()
			collect := func() (*bundle, error) { return collectBundle(ctx, a, newRoot, now, metrics) }
			switch {
			case len(args) == 0:
				return saveBundle(a, bundleName(now)+".tar.gz", collect)
			case args[0] != "-":
				return saveBundle(a, args[0], collect)
			case process.IsTerminal(a.Out):
				return process.Usagef("standard output is a terminal: redirect it, or name a file")
			}
			b, err := collect()
			if err != nil {
				return err
			}
			return b.write(a.Out)
		}),
	}
	cmd.Flags().StringSliceVar(&metrics, "metrics", nil, "also save the metrics of the servers or CSI plugins at these HTTP addresses, `HOST:PORT[,...]`")
	return cmd
}

// saveBundle creates the file first, so that a bad name fails at once. It removes an incomplete
// file.
func saveBundle(a *app.App, path string, collect func() (*bundle, error)) error {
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
	if err := errors.Join(b.write(f), f.Close()); err != nil {
		return errors.Join(fmt.Errorf("%w: cannot write the bundle: %w", block.ErrIO, err), os.Remove(path))
	}
	return a.PrintLine(bundleView{path, b},
		fmt.Sprintf("saved %d of %d parts in %s", len(b.Parts)-len(failedParts(b)), len(b.Parts), text.Quote(path)))
}

// collectBundle fails only if it is interrupted, or learns nothing about the cluster.
func collectBundle(ctx context.Context, a *app.App, newRoot rootFunc, now time.Time, metrics []string) (b *bundle, err error) {
	local := partRunner{app: a, newRoot: newRoot}.command("version.json", "version -o json")
	collect := func(ctx context.Context, cluster []part) {
		parts := append([]part{local}, cluster...)
		for _, address := range slices.Compact(slices.Sorted(slices.Values(metrics))) {
			parts = append(parts, metricsPart(strings.TrimSpace(address), a.Timeout))
		}
		b = collectParts(ctx, now, parts)
	}
	unreachable := a.WithClientFor(ctx, 0, func(ctx context.Context, c *client.Client) error {
		collect(ctx, partRunner{a, newRoot, c}.clusterParts())
		return nil
	})
	if unreachable != nil {
		if len(metrics) == 0 || errors.Is(unreachable, process.ErrUsage) {
			return nil, unreachable
		}
		collect(ctx, []part{{"status.json", "the metadata service", func(context.Context, io.Writer) error { return unreachable }, error.Error}})
	}
	failed := failedParts(b)
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case len(failed) == len(b.Parts)-1: // all but the local part
		return nil, app.WithAdvice(failed[0].cause, "As a result, no part of the bundle could be collected")
	}
	files := map[string][]string{} // by error
	for _, e := range failed {
		files[e.Error] = append(files[e.Error], e.File)
	}
	for _, problem := range slices.Sorted(maps.Keys(files)) {
		a.Notice(fmt.Sprintf("the bundle lacks %s: %s", strings.Join(files[problem], ", "), problem))
	}
	return b, nil
}

func failedParts(b *bundle) []bundleEntry {
	return slices.DeleteFunc(slices.Clone(b.Parts), func(e bundleEntry) bool { return e.Error == "" })
}

// maxDetailed is the number of unhealthy volumes that a bundle describes in full, with one call
// each.
const maxDetailed = 100

// partRunner makes the parts of a bundle from the output of nested commands.
type partRunner struct {
	app     *app.App
	newRoot rootFunc
	client  *client.Client // shared by the commands; nil if they need none
}

// clusterParts lists what a bundle reads from the cluster. Every part is output of the command
// line, never a raw reply: some replies hold the digests of tokens, or sealed keys.
func (p partRunner) clusterParts() []part {
	return []part{
		p.command("status.json", "status -o json"),
		p.command("status.txt", "status --all"),
		p.command("nodes.json", "node list -o json"),
		p.command("disks.json", "disk list -o json"),
		p.command("volumes.json", "volume list -o json"),
		p.command("snapshots.json", "snapshot list -o json"),
		p.command("events.txt", "events"),
		p.command("events.jsonl", "events --raw -o json"),
		p.command("traffic.json", "top --once --limit 100 -o json"),
		p.command("rebalance.json", "rebalance -o json"),
		p.command("tls.json", "tls status -o json"),
		p.command("credentials.json", "credentials list -o json"),
		p.command("recovery.json", "recovery status -o json"),
		p.part("unhealthy-volumes.json", "gabion volume show NAME -o json", p.printUnhealthy),
	}
}

func (p partRunner) command(file, line string) part {
	return p.part(file, "gabion "+line, func(ctx context.Context, run *app.App) error {
		root := p.newRoot(run)
		root.SetArgs(append(strings.Fields(line), "--server="+p.app.Servers, "--credentials="+p.app.Credentials, "--timeout="+p.app.Timeout.String()))
		return root.ExecuteContext(ctx)
	})
}

// part calls f with an App of its own, which prints to the part's file.
func (p partRunner) part(file, source string, f func(ctx context.Context, run *app.App) error) part {
	collect := func(ctx context.Context, w io.Writer) error { return f(ctx, p.app.Fork(w, p.client)) }
	return part{file, source, collect, p.app.ErrorMessage}
}

// printUnhealthy prints the details of the volumes in the worst states. It prints those that it has
// read even if it fails.
func (p partRunner) printUnhealthy(ctx context.Context, a *app.App) error {
	ctx, cancel := apiclient.WithLimit(ctx, a.Timeout)
	defer cancel()
	volumes, err := app.ListVolumes(ctx, p.client)
	if err != nil {
		return err
	}
	volumes = slices.DeleteFunc(volumes, func(v view.ListedVolume) bool { return v.Health == view.Healthy })
	slices.SortStableFunc(volumes, func(x, y view.ListedVolume) int {
		return cmp.Compare(slices.Index(view.HealthNames, y.Health), slices.Index(view.HealthNames, x.Health))
	})
	details := []view.Details{}
	for _, v := range volumes[:min(len(volumes), maxDetailed)] {
		r, err := p.client.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: v.ID}})
		switch {
		case err == nil:
			details = append(details, view.DetailsOf(r))
		case !errors.Is(err, block.ErrNotFound): // it may have been deleted since
			return cmp.Or(app.WriteJSON(a.Out, details, "  "), fmt.Errorf("volume %s: %w", v.ID, err))
		}
	}
	return app.WriteJSON(a.Out, details, "  ")
}

// part is one file of a bundle.
type part struct {
	file    string // its name in the bundle's directory
	source  string // the command line or URL that yields it
	collect func(ctx context.Context, w io.Writer) error
	explain func(error) string // words a failure of collect
}

// bundleEntry is a part as the manifest lists it.
type bundleEntry struct {
	File   string `json:"file"` // absent from the archive if the part failed without output
	Source string `json:"source"`
	Size   int    `json:"size"`
	Error  string `json:"error,omitempty"`

	cause   error // of Error
	content []byte
}

// bundle is the collected parts. Its JSON is the manifest. It filters nothing: it is free of secrets
// because no part reads any.
type bundle struct {
	CreatedAt time.Time     `json:"created_at"`
	Parts     []bundleEntry `json:"parts"`
}

// collectParts runs all parts at once, so that a cluster without a quorum costs one timeout instead of
// one for each part. It keeps what a failed part has written.
func collectParts(ctx context.Context, now time.Time, parts []part) *bundle {
	b := &bundle{CreatedAt: now.UTC().Truncate(time.Second), Parts: make([]bundleEntry, len(parts))}
	var running sync.WaitGroup
	for i, p := range parts {
		running.Go(func() {
			var out bytes.Buffer
			err := p.collect(ctx, &out)
			b.Parts[i] = bundleEntry{File: p.file, Source: p.source, Size: out.Len(), content: out.Bytes()}
			if err != nil {
				b.Parts[i].Error, b.Parts[i].cause = p.explain(err), err
			}
		})
	}
	running.Wait()
	return b
}

// bundleName returns the name of the directory in a bundle that was created at t.
func bundleName(t time.Time) string { return "gabion-support-" + t.UTC().Format("20060102T150405Z") }

// write writes a gzip-compressed tar file with one directory, which holds manifest.json and a file for
// each part that could be collected. Like the archive, the extracted files are private to their owner.
func (b *bundle) write(w io.Writer) error {
	manifest, err := json.MarshalIndent(b, "", "  ")
	if err != nil {
		return err
	}
	compressed := gzip.NewWriter(w)
	archive := tar.NewWriter(compressed)
	for _, e := range append([]bundleEntry{{File: "manifest.json", content: append(manifest, '\n')}}, b.Parts...) {
		if e.Error != "" && e.Size == 0 {
			continue
		}
		header := &tar.Header{Name: bundleName(b.CreatedAt) + "/" + e.File, Size: int64(len(e.content)), Mode: 0o600, ModTime: b.CreatedAt}
		if err := archive.WriteHeader(header); err != nil {
			return err
		}
		if _, err := archive.Write(e.content); err != nil {
			return err
		}
	}
	return errors.Join(archive.Close(), compressed.Close())
}

// maxMetrics bounds the answer of one process.
const maxMetrics = 256 << 20

// metricsPart returns a part that scrapes a server or CSI plugin at HOST:PORT. A timeout of 0 is none.
func metricsPart(address string, timeout time.Duration) part {
	source := (&url.URL{Scheme: "http", Host: address, Path: "/metrics"}).String()
	return part{
		file: "metrics/" + url.PathEscape(strings.ReplaceAll(address, ":", "_")) + ".txt", source: source, explain: error.Error,
		collect: func(ctx context.Context, w io.Writer) error { return scrape(ctx, source, timeout, w) },
	}
}

// scrape writes nothing unless the answer is Gabion's, since another service's may hold secrets.
func scrape(ctx context.Context, source string, timeout time.Duration, w io.Writer) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, source, http.NoBody)
	if err != nil {
		return fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	direct := http.Client{
		Timeout:       timeout,
		Transport:     &http.Transport{DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	response, err := direct.Do(request)
	if err != nil {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	defer response.Body.Close()
	text, err := io.ReadAll(io.LimitReader(response.Body, maxMetrics+1))
	switch {
	case err != nil:
		return fmt.Errorf("%w: reading %s: %w", block.ErrUnavailable, source, err)
	case len(text) > maxMetrics:
		return fmt.Errorf("%w: %s returns more than %s", block.ErrTooLarge, source, block.FormatSize(maxMetrics))
	case response.StatusCode != http.StatusOK || !bytes.Contains(text, []byte("# TYPE gabion_")):
		return fmt.Errorf("%w: %s returns no metrics of Gabion (HTTP status %d): name a server's --http-port", block.ErrInvalid, source, response.StatusCode)
	}
	_, err = w.Write(text)
	return err
}
