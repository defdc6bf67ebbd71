package main

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/image"
)

// The case mixed imitates a cluster in production. It has its own setup, so it runs alone.
const (
	mixedCase    = "mixed"
	mixedVolumes = 64
	mixedSize    = 8 * mib // of each volume
	mixedDelay   = "200µs" // at which its targets apply
)

func (c config) selectsMixed() bool { return slices.Contains(splitNames(c.cases), mixedCase) }

// mixedData is the size of all volumes together.
func (c config) mixedData() int64 { return cmp.Or(c.size, mixedVolumes*mixedSize) }

func (c config) validateMixed() error {
	const leastData = 256 * mib // the smallest cache covers 206 MiB
	switch {
	case !c.selectsMixed():
		return nil
	case len(splitNames(c.cases)) > 1, c.checksums != "":
		return errors.New("the case mixed sets up checksums itself; run it without other cases and -checksums")
	case c.mixedData() < leastData:
		return fmt.Errorf("the case mixed needs a -size of at least %d, to exceed the checksum cache", leastData)
	}
	return nil
}

// mixedServerFlags size the cache as -checksums uncached does, or as nearly as a server allows.
func (c config) mixedServerFlags() []string {
	return cacheFlags(max(scarceCache(c.mixedData()), image.MinChecksumCache))
}
