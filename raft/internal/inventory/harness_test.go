package inventory

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metadata/metadatatest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	groupSize = block.ExtentsPerGroup * block.MinExtentSize
	diskCount = 6
)

var (
	volumeID    = block.VolumeID{UUID: block.UUID{0xaa}}
	anyID       = block.UUID{0xee}.String()
	incarnation = &metapb.Incarnation{Boot: anyID, Process: anyID, Instance: anyID}
)

func disk(n int) block.DiskID { return block.DiskID{UUID: block.UUID{byte(n)}} }

func disks(numbers ...int) (list []block.DiskID) {
	for _, n := range numbers {
		list = append(list, disk(n))
	}
	return list
}

// cluster has six nodes with one disk each, and one volume of four extent groups.
type cluster struct {
	t     *testing.T
	state *metadata.State
	level uint32
}

func newCluster(t *testing.T, level uint32) *cluster {
	c := &cluster{t: t, state: metadata.New(), level: level}
	c.apply(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{ClusterId: anyID, ExtentSize: block.MinExtentSize, DefaultReplicas: 3}}})
	c.register()
	c.apply(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: volumeID.String(), Name: "v", Size: 4 * groupSize, Policy: &metapb.Policy{
			Replicas: 3, Spread: metapb.Policy_NODE, Access: metapb.Policy_CLUSTER, Durability: metapb.Policy_FLUSH, OnFull: metapb.Policy_WAIT, BlockSize: 4096,
		},
	}}})
	return c
}

func (c *cluster) register() {
	for n := 1; n <= diskCount; n++ {
		c.apply(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{
			Node: &metapb.Node{Name: fmt.Sprint("n", n), Rack: "r", Process: anyID, FeatureLevel: c.level},
			Disks: []*metapb.Disk{{
				Id: disk(n).String(), Capacity: 1 << 40, Available: 1 << 40, State: metapb.Disk_ONLINE, Reflink: true, Incarnation: incarnation,
			}},
		}}})
	}
}

func (c *cluster) apply(command *metapb.Command) {
	c.t.Helper()
	before := c.state.View()
	command.Level = c.level
	r := c.state.Apply(before.Index()+1, command)
	if err := errors.Join(r.Err, metadata.Check(c.state.View()), metadatatest.CheckTransition(before, c.state.View())); err != nil {
		c.t.Fatalf("%v: %v", command, err)
	}
}

func (c *cluster) fenced(f *metapb.FencedCommand) {
	v := c.state.View()
	f.Fence = &metapb.Fence{VolumeId: volumeID.String(), Generation: v.Grant(volumeID).Generation, Version: v.Volume(volumeID).Version}
	c.apply(&metapb.Command{Kind: &metapb.Command_Fenced{Fenced: f}})
}

// allocate places extent group 0 on disks 1, 2 and 3, in generation 1.
func (c *cluster) allocate() {
	c.apply(&metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: volumeID.String(), Node: "n1", Process: anyID}}})
	c.fenced(&metapb.FencedCommand{Kind: &metapb.FencedCommand_Takeover{Takeover: &metapb.Takeover{}}})
	c.fenced(&metapb.FencedCommand{Kind: &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{
		ExtentGroups: []*metapb.ExtentGroup{{Disks: []string{disk(1).String(), disk(2).String(), disk(3).String()}}},
	}}})
}

// recover starts a new epoch, which all nodes join.
func (c *cluster) recover() {
	v, err := metadata.NewEpoch(c.state.View(), metadata.Epoch{Number: 1})
	testkit.Check(c.t, err)
	c.state.Restore(v)
	c.level = metadata.Level
	c.register()
}

func (c *cluster) commit(command *metapb.RecoveryCommand) {
	c.t.Helper()
	c.apply(&metapb.Command{Kind: &metapb.Command_Recovery{Recovery: command}})
}

// sources returns the in-sync disks of an extent group.
func (c *cluster) sources(index block.GroupIndex) (list []block.DiskID) {
	v := c.state.View()
	for _, m := range v.ReplicaRecords(volumeID) {
		if m.State == metapb.Replica_IN && slices.Contains(v.ExtentGroup(volumeID, index).GetDisks(), m.DiskId) {
			list = append(list, query.DiskID(m.DiskId))
		}
	}
	return list
}

// inventoryOf lists all disks but the missing ones.
func inventoryOf(images []*Image, missing ...block.DiskID) Inventory {
	inv := Inventory{}
	for n := 1; n <= diskCount; n++ {
		inv[disk(n)] = Listing{}
	}
	for _, img := range images {
		inv[img.Disk][volumeID] = img
	}
	for _, d := range missing {
		delete(inv, d)
	}
	return inv
}
