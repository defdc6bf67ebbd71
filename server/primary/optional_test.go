package primary

import (
	"github.com/gabion-storage/gabion/internal/equalise"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/replica/link"
)

// These interfaces are found by type assertion, so a changed signature would silently disable a
// feature. Product code here may not import their implementations. The link's server asserts the
// same methods as fetcher, comparer, abandoner, congestible and sharer.
var (
	_ Poster        = (*link.Client)(nil)
	_ Verifier      = (*link.Client)(nil)
	_ Verifier      = (*replica.Copy)(nil)
	_ link.Verifier = (*replica.Copy)(nil)
	_ fetcher       = (*link.Client)(nil)
	_ fetcher       = (*replica.Copy)(nil)
	_ comparer      = (*link.Client)(nil)
	_ comparer      = (*replica.Copy)(nil)
	_ abandoner     = (*replica.Copy)(nil)
	_ congestible   = (*link.Client)(nil)
	_ congestible   = (*replica.Copy)(nil)
	_ sharer        = (*link.Client)(nil)
	_ sharer        = (*replica.Copy)(nil)

	_ equalise.Filler                  = Filler(nil)
	_ interface{ KeepsLayouts() bool } = (*link.Client)(nil)
)
