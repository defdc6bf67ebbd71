package host

import (
	"context"
	"fmt"
	"io"
	"path/filepath"
)

// PrepareBusybox returns the path of Debian's static BusyBox, fetched if the cache lacks it: see
// OpenCache. Installing the package would replace the host's own BusyBox.
func PrepareBusybox(ctx context.Context, dir string, out io.Writer) (string, error) {
	cache, err := OpenCache(dir, out)
	if err != nil {
		return "", err
	}
	defer func() { _ = cache.Close() }()
	if err := cache.Debian.Update(ctx); err != nil {
		return "", err
	}
	built, err := cache.build(ctx, filepath.Join("busybox", Release), func(tmp string) error {
		return cache.Debian.Unpack(ctx, tmp, "busybox-static")
	})
	if err != nil {
		return "", fmt.Errorf("BusyBox: %w", err)
	}
	return filepath.Join(built, "bin/busybox"), nil
}
