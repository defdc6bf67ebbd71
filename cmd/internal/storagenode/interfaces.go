package storagenode

import (
	"time"

	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/replica/link"
)

// The primary and the replica and NBD servers find these optional interfaces by type assertion.
// After a change of signature, the feature would silently be off.
var (
	// Layout records. KeepsLayouts lets a primary notice that a server was downgraded.
	_ primary.LayoutKeeper             = (*replica.Copy)(nil)
	_ primary.LayoutKeeper             = (*link.Client)(nil)
	_ link.LayoutKeeper                = (*replica.Copy)(nil)
	_ interface{ KeepsLayouts() bool } = (*link.Client)(nil)

	// Copies that keep their sharing of blocks.
	_ primary.Filler = (*replica.Copy)(nil)
	_ primary.Filler = (*link.Client)(nil)
	_ link.Filler    = (*replica.Copy)(nil)

	// Scrubs and the repair of corrupt blocks.
	_ primary.Verifier = (*replica.Copy)(nil)
	_ primary.Verifier = (*link.Client)(nil)
	_ link.Verifier    = (*replica.Copy)(nil)

	// Stamps, which reveal a disk that was rolled back.
	_ primary.StampKeeper = (*replica.Copy)(nil)
	_ primary.StampKeeper = (*link.Client)(nil)

	// Asynchronous requests, and a write and its sync in one round trip.
	_ primary.Poster     = (*link.Client)(nil)
	_ primary.SyncPoster = (*link.Client)(nil)

	// The closing of idle images, and the reports of a disk's load.
	_ interface{ Abandon() }                  = (*replica.Copy)(nil)
	_ interface{ Congested() bool }           = (*replica.Copy)(nil)
	_ interface{ Standstill() time.Duration } = (*replica.Copy)(nil)
	_ interface{ Shared() bool }              = (*replica.Copy)(nil)

	// Event loops and trunks.
	_ interface{ TryReserve(*block.IO) bool } = (*replica.Copy)(nil)
	_ interface{ SubmitsTo() block.Device }   = countedDevice{}
	_ interface{ SubmitsTo() block.Device }   = localDevice{}

	// The traffic metrics of volumes.
	_ nbd.Observer = countedDevice{}
)
