package apiclient

import (
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Leaderless reports whether no leader confirmed a status. Its counts of live nodes and disks, and
// its space, then mean nothing. The first release reports no causes, and says so only in words.
func Leaderless(r *metapb.GetStatusResponse) bool {
	return slices.ContainsFunc(r.GetCauses(), func(c *metapb.Cause) bool { return c.GetKind() == "NoQuorum" }) ||
		slices.ContainsFunc(r.GetConditions(), func(c *metapb.Condition) bool {
			return c.GetObject() == "metadata" && strings.HasPrefix(c.GetProblem(), "No leader confirms")
		})
}
