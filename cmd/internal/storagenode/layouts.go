package storagenode

import (
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/replica/link"
)

// Without these optional interfaces, replicas would silently have no layout records.
var (
	_ primary.LayoutKeeper = (*replica.Copy)(nil)
	_ primary.LayoutKeeper = (*link.Client)(nil)
	_ link.LayoutKeeper    = (*replica.Copy)(nil)
)

// Without this method, a primary would not notice that a server was downgraded.
var _ = (*link.Client).KeepsLayouts
