package service

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// byFileSystem groups the working disks by the file system that they are on.
func byFileSystem(disks []*metapb.Disk) (groups [][]*metapb.Disk) {
	type fileSystem struct{ node, id string }
	index := map[fileSystem]int{}
	for _, d := range disks {
		if d.GetState() == metapb.Disk_FAILED {
			continue
		}
		fs := fileSystem{d.GetNode(), cmp.Or(d.GetFileSystem(), d.GetId())}
		if _, seen := index[fs]; !seen {
			index[fs], groups = len(groups), append(groups, nil)
		}
		groups[index[fs]] = append(groups[index[fs]], d)
	}
	return groups
}

// addCapacity adds the space of the disks to a status. A file system counts once in the total, and
// once for each type that its disks have.
func addCapacity(out *metapb.GetStatusResponse, disks []*metapb.Disk) {
	types := map[string]*metapb.TypeCapacity{}
	for _, group := range byFileSystem(disks) {
		size, used := group[0].GetCapacity(), group[0].GetCapacity()-group[0].GetAvailable()
		out.Capacity, out.Used = out.Capacity+size, out.Used+used
		disksOfType := map[string]int64{}
		for _, d := range group {
			disksOfType[placement.DiskType(d)]++
		}
		for name, n := range disksOfType {
			t := types[name]
			types[name] = &metapb.TypeCapacity{Type: name, Disks: t.GetDisks() + n, Capacity: t.GetCapacity() + size, Used: t.GetUsed() + used}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(types)) {
		out.DiskTypes = append(out.DiskTypes, types[name])
	}
}

// sharedFileSystems warns of each file system that has several disks of one node.
func sharedFileSystems(disks []*metapb.Disk) (list []*metapb.Condition) {
	for _, group := range byFileSystem(disks) {
		if len(group) == 1 {
			continue
		}
		var paths []string
		for _, d := range group {
			paths = append(paths, d.GetPath())
		}
		slices.Sort(paths)
		list = append(list, condition(metapb.Condition_WARNING, "node "+group[0].GetNode(),
			fmt.Sprintf("%d disks share a file system, so they fill up and fail together, and their space counts once: %s.", len(group), strings.Join(paths, ", ")),
			"A mount may be missing. Move each to a file system of its own with `gabion disk replace DISK PATH`."))
	}
	return list
}
