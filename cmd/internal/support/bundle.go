// Package support writes the archive of `gabion support-bundle`: a gzip-compressed tar file with one
// directory, which holds manifest.json and a file for each part that could be collected.
//
// The package filters nothing. A bundle is free of secrets because no part reads any.
package support

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Part is one file of a bundle.
type Part struct {
	File    string // its name in the bundle's directory
	Source  string // the command line or URL that yields it
	Collect func(ctx context.Context, w io.Writer) error
}

// Entry is a part as the manifest lists it.
type Entry struct {
	File   string `json:"file"` // absent from the archive if the part failed without output
	Source string `json:"source"`
	Size   int    `json:"size"`
	Error  string `json:"error,omitempty"`

	Cause   error `json:"-"` // whose text is Error
	content []byte
}

// Bundle is the collected parts. Its JSON is the manifest.
type Bundle struct {
	CreatedAt time.Time `json:"created_at"`
	Parts     []Entry   `json:"parts"`
}

// Collect runs all parts at once, so that a cluster without a quorum costs one timeout instead of
// one for each part. It keeps what a failed part has written.
func Collect(ctx context.Context, now time.Time, parts []Part) *Bundle {
	b := &Bundle{CreatedAt: now.UTC().Truncate(time.Second), Parts: make([]Entry, len(parts))}
	var running sync.WaitGroup
	for i, p := range parts {
		running.Go(func() {
			var out bytes.Buffer
			err := p.Collect(ctx, &out)
			b.Parts[i] = Entry{File: p.File, Source: p.Source, Size: out.Len(), content: out.Bytes()}
			if err != nil {
				b.Parts[i].Error, b.Parts[i].Cause = err.Error(), err
			}
		})
	}
	running.Wait()
	return b
}

// Name returns the name of the directory in a bundle that was created at t.
func Name(t time.Time) string { return "gabion-support-" + t.UTC().Format("20060102T150405Z") }

// Write writes the archive. Like the archive itself, the extracted files are private to their owner.
func (b *Bundle) Write(w io.Writer) error {
	manifest, err := json.MarshalIndent(b, "", "  ")
	if err != nil {
		return err
	}
	compressed := gzip.NewWriter(w)
	archive := tar.NewWriter(compressed)
	for _, e := range append([]Entry{{File: "manifest.json", content: append(manifest, '\n')}}, b.Parts...) {
		if e.Error != "" && e.Size == 0 {
			continue
		}
		header := &tar.Header{Name: Name(b.CreatedAt) + "/" + e.File, Size: int64(len(e.content)), Mode: 0o600, ModTime: b.CreatedAt}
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

// Metrics returns a part that scrapes a server or CSI plugin at HOST:PORT. A timeout of 0 is none.
func Metrics(address string, timeout time.Duration) Part {
	source := (&url.URL{Scheme: "http", Host: address, Path: "/metrics"}).String()
	return Part{
		File: "metrics/" + url.PathEscape(strings.ReplaceAll(address, ":", "_")) + ".txt", Source: source,
		Collect: func(ctx context.Context, w io.Writer) error { return scrape(ctx, source, timeout, w) },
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
