// Package core is the state machine of a volume's primary. It decides which replicas a request
// goes to, when it is acknowledged, and how replicas are fenced, repaired and replaced.
//
// The package is pure: it has no goroutines, locks, clock, I/O or randomness, and nothing depends on
// the order of a map. It passes Member values to its driver but never calls them. Package primary
// drives it in production and test/sim drives it in simulation.
//
// Several names differ from the manual's terms:
//
//	Copy, Member, Membership  a replica's state, I/O interface and metadata record
//	Run                       extent group: 16 extents that are placed together
//	Birth, Born               allocation, allocated
//	Marks                     dirty bits
//	Promise                   read lease
//	Equalise                  repair
//	Leave, Join               mark a replica out, mark it in
//	Move, Arrive, Settle      migration, its allocation and its cleanup
//	Cut                       snapshot or clone
//
// See server/primary/DESIGN.md.
package core
