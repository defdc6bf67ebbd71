package web

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/raft/view"
)

type serversView struct {
	Servers []serverView `json:"servers"` // by rack and name

	diskNames map[string]string        // NODE:PATH by id
	places    map[string][]view.Object // the disk, its node and its rack, by the disk's id
}

type serverView struct {
	Name     string     `json:"name"`
	Rack     string     `json:"rack"`
	State    string     `json:"state"`
	Role     string     `json:"role"`
	Version  string     `json:"version"`
	SeenAt   time.Time  `json:"seen_at,omitzero"`
	Outdated int64      `json:"outdated"` // replicas that are out of sync
	Disks    []diskView `json:"disks"`

	mostOutdated int64 // since Outdated was last seen at 0
}

type diskView struct {
	ID       string `json:"id"`
	Path     string `json:"path"`
	Device   string `json:"device,omitempty"`
	Serial   string `json:"serial,omitempty"`
	Type     string `json:"type,omitempty"`
	State    string `json:"state"`
	Problem  string `json:"problem,omitempty"`
	Capacity int64  `json:"capacity"`
	Used     int64  `json:"used"`
	Corrupt  uint64 `json:"corrupt"` // blocks, since its server started

	Space   *view.Space  `json:"space,omitempty"`
	Latency view.Latency `json:"latency"`
}

// diskName returns NODE:PATH, or the id if no server has the disk.
func (v serversView) diskName(id string) string { return cmp.Or(v.diskNames[id], id) }

// serverReader reads servers and disks, and remembers how far behind each server has been.
type serverReader struct {
	cluster      metapb.MetadataClient
	mostOutdated map[string]int64
}

func (r *serverReader) read(ctx context.Context) (serversView, error) {
	nodes, err := r.cluster.ListNodes(ctx, &metapb.ListNodesRequest{})
	if err != nil {
		return serversView{}, err
	}
	disks, err := r.cluster.ListDisks(ctx, &metapb.ListDisksRequest{})
	if err != nil {
		return serversView{}, err
	}
	disksOf, names := map[string][]*metapb.Disk{}, map[string]string{}
	for _, d := range disks.GetDisks() {
		if node := d.LastNode(); d.GetNode() != "" || d.GetSwapping() {
			disksOf[node], names[d.GetId()] = append(disksOf[node], d), node+":"+d.Place()
		}
	}
	most, places := map[string]int64{}, map[string][]view.Object{}
	servers := view.All(func(n *metapb.Node) serverView {
		out := viewServer(n, disksOf[n.GetName()], disks)
		for _, d := range out.Disks {
			places[d.ID] = []view.Object{view.DiskObject(names[d.ID]), view.NodeObject(out.Name), view.Object("rack " + out.Rack)}
		}
		if out.Outdated > 0 {
			out.mostOutdated = max(out.Outdated, r.mostOutdated[out.Name])
			most[out.Name] = out.mostOutdated
		}
		return out
	}, nodes.GetNodes())
	r.mostOutdated = most
	slices.SortFunc(servers, func(a, b serverView) int { return cmp.Or(cmp.Compare(a.Rack, b.Rack), cmp.Compare(a.Name, b.Name)) })
	return serversView{servers, names, places}, nil
}

func viewServer(n *metapb.Node, disks []*metapb.Disk, figures *metapb.ListDisksResponse) serverView {
	out := serverView{
		Name: n.GetName(), Rack: n.GetRack(), State: serverState(n, disks), Role: word(n.GetRole()), Version: n.GetVersion(),
		SeenAt: view.Time(n.GetSeenAt()), Outdated: n.GetOutdated(),
	}
	out.Disks = view.All(func(d *metapb.Disk) diskView {
		return diskView{
			ID: d.GetId(), Path: d.GetPath(), Type: placement.DiskType(d), State: diskState(d, n.GetUp()), Problem: d.GetProblem(),
			Device: d.GetLocation().GetDevice(), Serial: d.GetLocation().GetSerial(),
			Space: view.SpaceOf(figures.GetSpaces()[d.GetId()]), Latency: view.LatencyOf(figures.GetLatencies()[d.GetId()]),
			Capacity: d.GetCapacity(), Used: max(0, d.GetCapacity()-d.GetAvailable()), Corrupt: d.GetErrors().GetCorruptBlocks(),
		}
	}, disks)
	slices.SortFunc(out.Disks, func(a, b diskView) int { return cmp.Compare(a.Path, b.Path) })
	return out
}

func serverState(n *metapb.Node, disks []*metapb.Disk) string {
	// The replicas on such a disk are out of sync without catching up.
	stuck := slices.ContainsFunc(disks, func(d *metapb.Disk) bool { return d.GetState() != metapb.Disk_ONLINE || d.GetLost() })
	drained := len(disks) > 0 && !slices.ContainsFunc(disks, func(d *metapb.Disk) bool { return !d.GetDrained() })
	switch {
	case !n.GetUp():
		return "down"
	case slices.ContainsFunc(disks, func(d *metapb.Disk) bool { return d.GetImpairment() == metapb.Disk_UNREACHABLE }):
		return "unreachable"
	case n.GetOutdated() > 0 && !stuck:
		return "resyncing"
	case drained && slices.ContainsFunc(disks, func(d *metapb.Disk) bool { return d.GetExtentGroups() > 0 }):
		return "draining"
	case drained:
		return "drained"
	case n.GetCordoned():
		return "cordoned"
	}
	return "up"
}

func diskState(d *metapb.Disk, serverUp bool) string {
	switch {
	case d.GetSwapping():
		return "released"
	case d.GetLost():
		return "lost"
	case !serverUp:
		return "unreachable"
	case d.GetState() == metapb.Disk_FAILED:
		return "failed"
	case d.Impaired():
		return word(d.GetImpairment())
	case d.GetDrained() && d.GetExtentGroups() > 0:
		return "draining"
	case d.GetDrained():
		return "drained"
	}
	return word(d.GetState())
}
