package support

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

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
