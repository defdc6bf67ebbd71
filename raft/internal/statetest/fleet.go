package statetest

import (
	"encoding/binary"
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	racks           = 10
	disksPerNode    = 4
	replicas        = 3
	groupsPerVolume = 4
	volumeSize      = groupsPerVolume * block.ExtentsPerGroup * block.DefaultExtentSize
)

// Fleet is a healthy, balanced cluster whose disks are half full. Of every ten volumes, four are
// attached at their primaries, three are written but detached, two are snapshots and one is empty.
type Fleet struct {
	*State
	// Reports has each node's first heartbeat, with the usage of all its images.
	Reports []*metapb.ReportDisksRequest
}

// NewFleet returns a fleet of at least three nodes, whose volumes were created at a time.
func NewFleet(t testing.TB, nodes, volumes int, created time.Time) *Fleet {
	t.Helper()
	f := &Fleet{State: New(t)}
	for n := range replicas {
		f.register(n)
	}
	policy := (&metapb.Policy{Replicas: replicas}).WithDefaults(f.View().Cluster())
	create := func(i int) {
		c := &metapb.CreateVolume{Id: VolumeID(i).String(), Name: fmt.Sprint("v", i), Size: volumeSize, Policy: policy}
		f.Commit(&metapb.Command{Time: created.UnixNano(), Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
	}
	for i := range volumes { // before the other nodes, because a creation looks at every disk
		if kind := i % 10; kind != 7 && kind != 8 {
			create(i)
		}
	}
	for n := replicas; n < nodes; n++ {
		f.register(n)
	}
	for i := range volumes {
		switch kind := i % 10; kind {
		case 0, 1, 2, 3:
			f.write(i)
			f.Attach(i, f.View().Grant(VolumeID(i)).GetNode())
		case 4, 5, 6:
			f.write(i)
		case 7, 8:
			f.AddClone(i-kind, i, true)
		}
	}
	return f
}

// VolumeID returns the id of a fleet's volume.
func VolumeID(i int) block.VolumeID { return block.VolumeID{UUID: numbered(0xb0, i)} }

// numbered returns ids whose order differs from that of their numbers, as with random ones.
func numbered(kind byte, i int) (id block.UUID) {
	id[0] = kind
	binary.LittleEndian.PutUint64(id[1:], uint64(i))
	return id
}

func (f *Fleet) register(n int) {
	process := numbered(0xa0, n).String()
	report := &metapb.ReportDisksRequest{Node: fmt.Sprint("n", n), Process: process, UsageVersion: 1, Traffic: &metapb.NodeTraffic{}}
	for i := range disksPerNode {
		d := &metapb.Disk{
			Id: numbered(0xd0, n*disksPerNode+i).String(), Path: fmt.Sprint("/disk", i), Capacity: 1 << 48, Available: 1 << 47,
			State: metapb.Disk_ONLINE, IoMode: "direct", Reflink: true, Incarnation: &metapb.Incarnation{Boot: process, Process: process, Instance: process},
		}
		report.Disks = append(report.Disks, d)
		report.Contents = append(report.Contents, &metapb.DiskContent{DiskId: d.Id, Used: map[string]int64{}, Details: map[string]*metapb.ImageUsage{}})
	}
	node := &metapb.Node{Name: report.Node, Rack: fmt.Sprint("r", n%racks), Process: process, FeatureLevel: metadata.Level}
	f.Commit(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{Node: node, Disks: report.Disks}}})
	f.Reports = append(f.Reports, report)
}

// place returns the nodes of a volume, its primary first, and the position of its disk in each.
func (f *Fleet) place(i int) (nodes []*metapb.ReportDisksRequest, disk int) {
	first := i/10 + i%10
	for r := range replicas {
		nodes = append(nodes, f.Reports[(first+r)%len(f.Reports)])
	}
	return nodes, first / len(f.Reports) % disksPerNode
}

// addImages reports the images of a volume on the disks of another, and returns those disks.
func (f *Fleet) addImages(i, beside int) (disks []string) {
	nodes, disk := f.place(beside)
	for _, n := range nodes {
		c, id := n.Contents[disk], VolumeID(i).String()
		if c.Used == nil { // it has been sent
			c.Used = map[string]int64{}
		}
		c.Used[id], c.Details[id] = volumeSize/2, &metapb.ImageUsage{Charged: volumeSize / 2}
		disks = append(disks, c.DiskId)
	}
	return disks
}

func (f *Fleet) write(i int) {
	nodes, _ := f.place(i)
	grant := &metapb.GrantPrimary{VolumeId: VolumeID(i).String(), Node: nodes[0].Node, Process: nodes[0].Process}
	f.Commit(&metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: grant}})
	f.Fenced(i, &metapb.FencedCommand{Kind: &metapb.FencedCommand_Takeover{Takeover: &metapb.Takeover{}}})
	c, disks := &metapb.CommitExtentGroups{}, f.addImages(i, i)
	for index := range uint32(groupsPerVolume) {
		c.ExtentGroups = append(c.ExtentGroups, &metapb.ExtentGroup{Index: index, Disks: disks})
	}
	f.Fenced(i, &metapb.FencedCommand{Kind: &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: c}})
}

// AddClone makes volume i a clone or a snapshot of a written volume.
func (f *Fleet) AddClone(source, i int, snapshot bool) {
	from := f.View().Volume(VolumeID(source))
	c := &metapb.CreateVolume{Id: VolumeID(i).String(), Name: fmt.Sprint("v", i), Size: volumeSize, Policy: from.Policy, Source: from.Id, Snapshot: snapshot}
	f.Commit(&metapb.Command{Time: from.CreatedAt, Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
	id := VolumeID(i).String()
	f.Fenced(source, &metapb.FencedCommand{Kind: &metapb.FencedCommand_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: id, Generation: 1}}})
	f.Fenced(source, &metapb.FencedCommand{Kind: &metapb.FencedCommand_FinishClone{FinishClone: &metapb.FinishClone{VolumeId: id}}})
	f.addImages(i, source)
}

// Attach attaches a volume to a node.
func (f *Fleet) Attach(i int, node string) {
	a := &metapb.Attachment{Id: block.NewUUID().String(), VolumeId: VolumeID(i).String(), Node: node, Token: make([]byte, 32)}
	f.Commit(&metapb.Command{Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: a}}})
}

// Fenced applies a command of a volume's primary.
func (f *Fleet) Fenced(i int, c *metapb.FencedCommand) {
	v, id := f.View(), VolumeID(i)
	c.Fence = &metapb.Fence{VolumeId: id.String(), Generation: v.Grant(id).GetGeneration(), Version: v.Volume(id).GetVersion()}
	f.Commit(&metapb.Command{Kind: &metapb.Command_Fenced{Fenced: c}})
}
