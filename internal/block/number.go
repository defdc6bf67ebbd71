package block

// Monotonic counters. 0 means "none yet".
type (
	// Generation numbers a volume's primary grants.
	Generation uint64
	// Version rises with every command that changes a volume.
	Version uint64
	// CacheEpoch rises when acknowledged, unflushed data may be gone.
	CacheEpoch uint64
	// SessionNumber orders a device's reconnects; 0 is a plain client, which never reconnects as a
	// device.
	SessionNumber uint64
	// Sequence orders a primary's writes within one generation.
	Sequence uint64
	// Stamp dates a replica's content. It rises while the volume is written, across generations.
	Stamp uint64
)

// Incarnation identifies one period in which a disk is open. Equal incarnations mean that the same
// process has kept the same disk open throughout.
type Incarnation struct {
	Boot     UUID // the kernel's boot id
	Process  UUID // random for each server process
	Instance UUID // regenerated when opening the disk cannot rule out lost writes
}

// Continuity says which data survived between the last admitted incarnation and the current one.
type Continuity uint8

const (
	// Rebooted: acknowledged data that was never flushed may be gone.
	Rebooted Continuity = iota
	// Restarted: acknowledged data is intact; the outcome of in-flight writes is unknown.
	Restarted
	// Continuous: the disk stayed open, and no write was lost.
	Continuous
)

// Since compares i with the incarnation that was admitted before.
func (i Incarnation) Since(admitted Incarnation) Continuity {
	switch {
	case i == admitted:
		return Continuous
	case i.Boot == admitted.Boot && i.Instance == admitted.Instance:
		return Restarted
	default:
		return Rebooted
	}
}
