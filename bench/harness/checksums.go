package main

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/image"
)

// The values of -checksums.
const (
	cachedChecksums   = "cached"
	uncachedChecksums = "uncached"
)

// A checksum takes a thousandth of its block, and a little more with its state.
const dataPerCacheByte, workingSets = 824, 10

// scarceCache returns the size of a cache that covers a tenth of size bytes of data.
func scarceCache(size int64) int64 { return size / dataPerCacheByte / workingSets }

func cacheFlags(cache int64) []string { return []string{"--checksum-cache", fmt.Sprint(cache)} }

// checksumFlags returns the server flags for a value of -checksums and a volume of size bytes.
func checksumFlags(mode string, size int64) ([]string, error) {
	switch cache := scarceCache(size); {
	case mode == "", mode == cachedChecksums:
		return nil, nil
	case mode != uncachedChecksums:
		return nil, fmt.Errorf("-checksums must be %s or %s", cachedChecksums, uncachedChecksums)
	case cache < image.MinChecksumCache:
		return nil, fmt.Errorf("-checksums %s needs a -size of at least %d", mode, image.MinChecksumCache*dataPerCacheByte*workingSets)
	default:
		return cacheFlags(cache), nil
	}
}
