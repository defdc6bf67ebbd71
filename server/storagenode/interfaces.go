package storagenode

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd"
)

// The NBD server finds these optional interfaces by type assertion. After a change of signature, the
// feature would silently be off.
var (
	// Event loops.
	_ interface{ SubmitsTo() block.Device } = countedDevice{}
	_ interface{ SubmitsTo() block.Device } = localDevice{}

	// The traffic metrics of volumes.
	_ nbd.Observer = countedDevice{}
)
