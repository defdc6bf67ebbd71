package placement

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// PickRack chooses the rack of a new volume from wish, which is in order of preference. An empty
// wish allows any rack.
//
// With access SAME_RACK it returns the first rack that has the capacity and enough nodes up, or
// else the first that has the capacity. For an empty wish, racks with more capacity come first.
// ErrNoSpace gives each rack's reason; ErrPrecondition means that no rack has enough nodes.
//
// With access CLUSTER it returns the first rack of wish with a node that can take a replica now, or
// "".
func (c Cluster) PickRack(provisioned Provisioned, p *metapb.Policy, size int64, wish []string) (string, error) {
	if err := c.checkDiskType(p); err != nil {
		return "", err
	}
	eligible := c.withDisksFor(p)
	ready := eligible.ready()
	if p.GetAccess() != metapb.Policy_SAME_RACK {
		for _, rack := range wish {
			if ready[rack] > 0 {
				return rack, nil
			}
		}
		return "", nil
	}
	racks := slices.Clone(wish)
	if len(racks) == 0 {
		racks = eligible.racksByRoom(provisioned.ofType(p), int(p.GetReplicas()))
	}
	picked, found := "", false
	var refusals []error
	for _, rack := range racks {
		switch err := cmp.Or(c.CheckCreate(provisioned, p, rack, size), c.CheckFileSize(p, rack, size)); {
		case err != nil:
			refusals = append(refusals, err)
		case ready[rack] >= int(p.GetReplicas()):
			return rack, nil
		case !found:
			picked, found = rack, true
		}
	}
	switch {
	case found:
		return picked, nil
	case len(wish) == 0:
		if err := eligible.feasible(p, ""); err != nil {
			return "", countingType(p, err)
		}
		return "", refusals[0] // of the roomiest
	case len(refusals) == 1:
		return "", refusals[0]
	}
	return "", refused(wish, refusals)
}

// refused combines the reasons why the requested racks cannot hold a volume.
func refused(wish []string, refusals []error) error {
	const most = 5
	var why []string
	for _, err := range refusals {
		why = append(why, strings.TrimPrefix(err.Error(), block.ErrNoSpace.Error()+": "))
	}
	why = text.Abridge(why, most, fmt.Sprintf("and %d more", len(why)-most))
	return fmt.Errorf("%w: none of the %d requested racks can hold the volume: %s", block.ErrNoSpace, len(wish), strings.Join(why, "; "))
}

// ready counts the nodes of each rack that could take a replica now.
func (c Cluster) ready() map[string]int {
	room := map[string]bool{}
	for _, d := range c.Disks {
		if d.State == metapb.Disk_ONLINE && d.Available > 0 && !d.Impaired() {
			room[d.Node] = true
		}
	}
	racks := map[string]int{}
	for _, n := range c.Nodes {
		if n.Up && !n.Cordoned && room[n.Name] {
			racks[n.Rack]++
		}
	}
	return racks
}

// racksByRoom returns the racks in descending order of remaining capacity.
func (c Cluster) racksByRoom(provisioned Provisioned, replicas int) []string {
	r, racks, left := c.room(provisioned), c.racks(), map[string]int64{}
	for _, rack := range racks {
		left[rack] = r.left(replicas, rack)
	}
	slices.SortStableFunc(racks, func(a, b string) int { return cmp.Compare(left[b], left[a]) })
	return racks
}
