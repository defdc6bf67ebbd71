// Package faultpoint declares the steps at which a test can delay or fail a process that runs with
// --fault-injection. A declaration makes the point available to internal/fault, and adds it to the
// list from which the kill tests take their cases.
package faultpoint

// The points of each kind of process, in the order of their declaration. They do not change after
// the package is initialised.
var (
	Server []string // gabion server
	Kernel []string // the node plugin and attachd, for kernel devices
	LUKS   []string // the same, for encrypted volumes
)

func declare(list *[]string, name string) string {
	*list = append(*list, name)
	return name
}

// A point's name has the form "component.step".
var (
	DiskOpen   = declare(&Server, "disk.open")
	DiskRead   = declare(&Server, "disk.read")
	DiskWrite  = declare(&Server, "disk.write")
	DiskSync   = declare(&Server, "disk.sync")
	DiskRecord = declare(&Server, "disk.record")
	DiskSpace  = declare(&Server, "disk.space")

	MetadataCreate = declare(&Server, "metadata.create")
	MetadataCommit = declare(&Server, "metadata.commit")
	MetadataLog    = declare(&Server, "metadata.log")
	MetadataRead   = declare(&Server, "metadata.read")

	PrimaryOpen                = declare(&Server, "primary.open")
	PrimarySeal                = declare(&Server, "primary.seal")
	PrimaryAllocation          = declare(&Server, "primary.birth")
	PrimaryAllocationCommitted = declare(&Server, "primary.birth-committed")
	PrimaryWrite               = declare(&Server, "primary.write")
	PrimaryFlush               = declare(&Server, "primary.flush")
	PrimaryDetach              = declare(&Server, "primary.detach")
	PrimaryGrow                = declare(&Server, "primary.grow")
	PrimaryArrive              = declare(&Server, "primary.arrive")
	PrimarySettle              = declare(&Server, "primary.settle")
	PrimaryMoved               = declare(&Server, "primary.moved")
	PrimaryClone               = declare(&Server, "primary.cut")
	PrimaryCloneTaken          = declare(&Server, "primary.cut-taken")
	PrimaryFinishClone         = declare(&Server, "primary.finish-cut")

	NBDHandshake = declare(&Server, "nbd.handshake")
	NBDParse     = declare(&Server, "nbd.parse")
	NBDReply     = declare(&Server, "nbd.reply")

	CollectUnlink = declare(&Server, "collect.unlink")

	LinkRequest = declare(&Server, "link.request")

	KernelDial         = declare(&Kernel, "kernel.dial")
	KernelConnect      = declare(&Kernel, "kernel.connect")
	KernelConnected    = declare(&Kernel, "kernel.connected")
	KernelMove         = declare(&Kernel, "kernel.move")
	KernelMoved        = declare(&Kernel, "kernel.moved")
	KernelDisconnect   = declare(&Kernel, "kernel.disconnect")
	KernelDisconnected = declare(&Kernel, "kernel.disconnected")

	LUKSFormat = declare(&LUKS, "luks.format")
	LUKSToken  = declare(&LUKS, "luks.token")
	LUKSOpened = declare(&LUKS, "luks.opened")
	LUKSRevoke = declare(&LUKS, "luks.revoke")
)
