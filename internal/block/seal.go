package block

import "time"

// Seal is a primary's request to use a replica. Sealing durably raises the replica's generation,
// which fences earlier primaries.
type Seal struct {
	Generation Generation // the primary's generation
	Admitted   Generation // in which the replica was last marked in; 0: never
	// Heir means that the previous primary is known to be dead, so the replica need not wait for
	// its read lease to expire.
	Heir      bool
	Size      int64        // of the volume, bytes; a larger image is left as it is
	Allocated []GroupIndex // the allocated, committed extent groups on this disk
	// Moved is the last generation in which extent groups migrated off this disk while it could not
	// be notified, or 0 if none did.
	Moved Generation
	// Renew means that the replica's data is not needed, so an image that is too damaged to open is
	// quarantined and replaced.
	Renew bool
	// Checksums makes the replica verify and maintain block checksums until its next seal.
	Checksums bool
	// Layouts means that the primary maintains layout records. Any other seal ends the currency of
	// the replica's record.
	Layouts bool
	// Stamp is the highest stamp that the replica is known to have stored. An image with a lower one
	// was rolled back.
	Stamp Stamp
}

// Sealed is a replica's reply to a Seal.
type Sealed struct {
	Incarnation Incarnation
	// Generation is the generation of the replica's content before the seal; 0 for a new image. A
	// value below Seal.Admitted means that the disk was rolled back. Every seal reports this until
	// Restore has set dirty bits for the data that the replica may lack.
	Generation Generation
	// Unflushed means that a region has its unflushed bit set, so a reboot may have lost
	// acknowledged data.
	Unflushed bool
	// Lost lists, in order, the extents committed on this disk that have no valid record, because
	// of damage or a missed allocation.
	Lost []ExtentIndex
	// Unsettled lists, in order, the extent groups whose migration to or from this disk was
	// interrupted. Settle must keep or remove them; those not in Seal.Allocated are leftovers.
	Unsettled []GroupIndex
	// Suspect means that a crash has left checksums untrusted, in regions whose behind bits are set.
	Suspect bool
	// Layouts means that Seal.Layouts was set, and that the replica can store layout records.
	Layouts bool
	// Stamp is the replica's stamp after the seal.
	Stamp Stamp
}

// LeaseTime is the length of a read lease, during which the replica answers no seal
// of a higher generation. The replica counts from the request's arrival. The primary counts from
// before it sent the request, and subtracts LeaseMargin for clock drift.
const (
	LeaseTime   = time.Second
	LeaseMargin = LeaseTime / 20
)
