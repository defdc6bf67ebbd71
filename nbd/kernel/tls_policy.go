package kernel

import "github.com/gabion-storage/gabion/server/socket"

// PlainNBDPolicy is a Config.TLS that can return devices from TLS to plain connections. A nil
// configuration alone does not do that, because a process that lacks its credentials has one too.
type PlainNBDPolicy interface {
	socket.DialPolicy
	// PlainNBD reports whether the cluster's administrator has chosen plain NBD.
	PlainNBD() bool
}
