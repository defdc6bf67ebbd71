package kernel

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

// Device is a volume's device as the kernel shows it.
type Device struct {
	Identity
	Index        int    // N of /dev/nbdN; may change with the next attach
	Path         string // /dev/nbdN
	Major, Minor uint32
	Size         int64 // bytes
	ReadOnly     bool
	Condition    Condition
}

// Identity is fixed for a device's lifetime: a device never switches to another attachment or cache
// epoch.
type Identity struct {
	Volume     block.VolumeID
	Attachment block.AttachmentID
	Epoch      block.CacheEpoch
}

func devicePath(index int) string { return "/dev/nbd" + strconv.Itoa(index) }

const backendPrefix = "gabion/"

// Backend returns the identity as the backend identifier in sysfs.
func (i Identity) Backend() string {
	return fmt.Sprintf("%s%s/%s/%d", backendPrefix, i.Volume, i.Attachment, i.Epoch)
}

// ParseBackend parses a backend identifier. It returns false if the identifier is not Gabion's.
func ParseBackend(s string) (Identity, bool) {
	rest, ours := strings.CutPrefix(s, backendPrefix)
	parts := strings.Split(rest, "/")
	if !ours || len(parts) != 3 {
		return Identity{}, false
	}
	volume, err1 := block.ParseUUID(parts[0])
	attachment, err2 := block.ParseUUID(parts[1])
	epoch, err3 := strconv.ParseUint(parts[2], 10, 64)
	i := Identity{block.VolumeID{UUID: volume}, block.AttachmentID{UUID: attachment}, block.CacheEpoch(epoch)}
	return i, err1 == nil && err2 == nil && err3 == nil && i.Backend() == s
}

// Health is a device's state, ordered from best to worst.
type Health uint8

const (
	// Connected: its sockets are alive.
	Connected Health = iota + 1
	// Waiting: requests wait, without error, until a server takes the device's session.
	Waiting
	// Refused: the device has failed permanently, and must be unmounted and recreated.
	Refused
	// Zombie: the device is disconnected but still open.
	Zombie
)

// Condition is a device's health with a sentence for an operator.
type Condition struct {
	Health Health
	Reason string // empty if connected
}

// Lost reports whether the device failed because acknowledged but unflushed writes were lost.
func (c Condition) Lost() bool { return c.Health == Refused && c.Reason == lostReason }
