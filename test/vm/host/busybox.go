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
	built, err := buildFromPackages(ctx, dir, out, filepath.Join("busybox", Release), func(cache *Cache, tmp string) error {
		return cache.Debian.Unpack(ctx, tmp, "busybox-static")
	})
	if err != nil {
		return "", fmt.Errorf("BusyBox: %w", err)
	}
	return filepath.Join(built, "bin/busybox"), nil
}
