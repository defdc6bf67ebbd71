package apiclient

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Leaderless reports whether no leader confirmed a status. Its counts of live nodes and disks, and
// its space, then mean nothing.
func Leaderless(r *metapb.GetStatusResponse) bool {
	return slices.ContainsFunc(r.GetCauses(), func(c *metapb.Cause) bool { return c.GetKind() == "NoQuorum" })
}
