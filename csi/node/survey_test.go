package node_test

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/node/nodetest"
	"github.com/gabion-storage/gabion/internal/block"
)

func TestSurvey(t *testing.T) {
	device := func(state node.State) func(*rig, block.VolumeID) {
		return func(r *rig, id block.VolumeID) {
			r.host.SetDevice(id, func(d *node.Device) { d.Condition = node.Condition{State: state, Message: "the cause"} })
		}
	}
	disk := func(change func(*nodetest.Disk)) func(*rig, block.VolumeID) {
		return func(r *rig, id block.VolumeID) { r.host.Do(id, change) }
	}
	mounts := func(change func(*mount.Entry)) func(*rig, block.VolumeID) {
		return func(r *rig, _ block.VolumeID) {
			r.host.SetTable(func(table mount.Table) mount.Table {
				for i := range table {
					change(&table[i])
				}
				return table
			})
		}
	}
	erredClone := func(r *rig, id block.VolumeID) {
		r.host.SetDevice(id, func(d *node.Device) { d.ReadOnly = true })
		r.host.Do(id, func(d *nodetest.Disk) { d.Errors = 1 })
	}
	for _, c := range []struct {
		reason string
		raw    bool
		cause  func(*rig, block.VolumeID)
		words  []string
	}{
		{"", false, device(node.Healthy), nil},
		{"DeviceFailed", true, device(node.Failed), []string{"the cause", "delete the pods"}},
		{"DeviceDisconnected", false, device(node.Waiting), []string{"the cause", "gabion status"}},
		{"FileSystemReadOnly", false, mounts(func(e *mount.Entry) { e.SuperReadOnly = true }), []string{"delete the pods"}},
		{"JournalNotReplayed", false, mounts(func(e *mount.Entry) { e.Unreplayed = true }), []string{"scale them to zero", "cordon the node"}},
		{"FileSystemErrors", false, erredClone, []string{"check its source", "clone it again"}},
		{"FileSystemErrors", false, disk(func(d *nodetest.Disk) { d.Errors = 1 }), []string{"delete the pods"}},
		{"FileSystemFailed", false, disk(func(d *nodetest.Disk) { d.Stopped = true }), []string{"delete the pods"}},
	} {
		r := newRig(t)
		s, unmounted := r.use(r.vols.Add(GiB)), node.Device{Volume: r.vols.Add(GiB), Number: mount.Number{Major: 1, Minor: 1}}
		s.raw = c.raw
		r.must(r.stage(s))
		r.must(r.publish(s, r.target("pod")))
		c.cause(r, s.id)
		d, err := r.plugin.Find(t.Context(), s.id)
		r.must(err)
		list, err := r.svc.Survey(t.Context(), []node.Device{unmounted, d})
		r.must(err)
		if len(list) != 1 || list[0].Reason != c.reason || !contains(list[0].Message, c.words...) || !slices.Contains(list[0].Mounts, r.target("pod")) {
			t.Errorf("want %q: %+v", c.reason, list)
		}
	}
}
