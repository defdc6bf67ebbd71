package metadata

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// args reads the arguments of a script line: those without a value are positional.
type args struct {
	t *testing.T
	d *datadriven.TestData
}

func (a args) positional() []string {
	var p []string
	for _, arg := range a.d.CmdArgs {
		if len(arg.Vals) == 0 {
			p = append(p, arg.Key)
		}
	}
	return p
}

func (a args) id(i int) string {
	if p := a.positional(); i < len(p) {
		return id(p[i])
	}
	a.d.Fatalf(a.t, "argument %d is missing", i)
	return ""
}

func (a args) flag(name string) bool {
	return slices.Contains(a.positional(), name)
}

// list is the values of key=v or key=(v, w).
func (a args) list(key string) []string {
	for _, arg := range a.d.CmdArgs {
		if arg.Key == key {
			return arg.Vals
		}
	}
	return nil
}

func (a args) str(key, otherwise string) string {
	if v := a.list(key); len(v) > 0 {
		return strings.Join(v, ",")
	}
	return otherwise
}

func (a args) num(key string, otherwise int) int {
	n, err := strconv.Atoi(a.str(key, strconv.Itoa(otherwise)))
	if err != nil {
		a.d.Fatalf(a.t, "%s: %v", key, err)
	}
	return n
}

func (a args) size(key, otherwise string) int64 { return parseSize(a.t, a.str(key, otherwise)) }

// command is the command of a script line.
func (s *script) command(verb string, a args) *metapb.Command {
	c := &metapb.Command{Level: uint32(a.num("level", Level)), Time: int64(s.next)}
	switch verb {
	case "init":
		c.Kind = &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{ClusterId: id(a.str("id", "c1")),
			ExtentSize: a.size("extent", "64MiB"), DefaultReplicas: uint32(a.num("replicas", 1)), Overcommit: uint32(a.num("overcommit", 0))}}
	case "overcommit":
		c.Kind = &metapb.Command_SetOvercommit{SetOvercommit: &metapb.SetOvercommit{Ratio: uint32(a.num("ratio", 0))}}
	case "node":
		var moved []string
		for _, m := range a.list("moved") {
			moved = append(moved, id(m))
		}
		c.Kind = &metapb.Command_PutNode{PutNode: &metapb.PutNode{Disks: a.disks(), MovedDisks: moved, Node: &metapb.Node{Name: a.positional()[0],
			Rack: a.str("rack", "r1"), Process: a.str("process", "p1"), FeatureLevel: uint32(a.num("announces", Level)),
			Directory: a.str("directory", ""), Up: true, SeenAt: 7}}}
	case "remove":
		c.Kind = &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: a.positional()[0]}}
	case "mark":
		mark := &metapb.MarkDisks{Mark: metapb.MarkDisks_Mark(metapb.MarkDisks_Mark_value[strings.ToUpper(a.positional()[0])])}
		for _, d := range a.positional()[1:] {
			mark.Disks = append(mark.Disks, id(d))
		}
		c.Kind = &metapb.Command_MarkDisks{MarkDisks: mark}
	case "disks":
		c.Kind = &metapb.Command_PutDisks{PutDisks: &metapb.PutDisks{Node: a.positional()[0], Disks: a.disks()}}
	case "create":
		c.Kind = &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Id: a.id(0), Name: a.str("name", ""),
			Size: a.size("size", "1GiB"), Policy: a.policy(), Rack: a.str("rack", "")}}
	case "cut": // cut v2 of=v1 name=x [snapshot]: omitted values come from the source
		of := s.View().Volume(volumeID(a.str("of", "v1")))
		policy := proto.CloneOf(of.Wanted())
		if policy == nil {
			policy = a.policy()
		}
		policy.BlockSize = uint32(a.num("block-size", int(policy.BlockSize)))
		policy.Replicas = uint32(a.num("replicas", int(policy.Replicas)))
		c.Kind = &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Id: a.id(0), Name: a.str("name", ""), Source: id(a.str("of", "")), Snapshot: a.flag("snapshot"),
			Size: a.size("size", "0"), Policy: policy, Rack: a.str("rack", of.GetRack()), Converge: a.flag("converge")}}
	case "resize":
		c.Kind = &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{Id: a.id(0), Size: a.size("size", "0")}}
	case "delete":
		c.Kind = &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: a.id(0), Version: uint64(a.num("version", 0)), WithGroup: a.flag("with-group"), DissolveGroup: a.flag("dissolve")}}
	case "attach":
		c.Kind = &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Version: uint64(a.num("version", 0)),
			Attachment: &metapb.Attachment{Id: a.id(0), VolumeId: a.id(1), Node: a.str("node", "k1"), ReadOnly: a.flag("read-only"), Foreign: a.flag("foreign"), Alone: a.flag("alone"),
				Shared: a.flag("shared"), SoleWriter: a.flag("sole-writer"),
				Token: []byte(a.str("token", "secret-of-"+a.id(0)))}}}
	case "detach":
		c.Kind = &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: a.id(0), AttachmentId: a.id(1)}}
	case "grant":
		c.Kind = &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: a.id(0), Node: a.str("node", "n1"), Process: a.str("process", "p1"), Why: a.str("why", ""),
			Resigned: uint64(a.num("resigned", 0))}}
	case "declare-lost":
		var disks []string
		for _, d := range a.list("disks") {
			disks = append(disks, id(d))
		}
		c.Kind = &metapb.Command_DeclareLost{DeclareLost: &metapb.DeclareLost{VolumeId: a.id(0), Disks: disks,
			Version: uint64(a.num("version", int(s.View().Volume(volumeID(a.positional()[0])).GetVersion())))}}
	case "format":
		c.Kind = &metapb.Command_SetFormat{SetFormat: &metapb.SetFormat{VolumeId: a.id(0), AttachmentId: a.id(1),
			Format: metapb.Volume_Format(metapb.Volume_Format_value[strings.ToUpper(a.positional()[2])])}}
	case "consumer":
		c.Kind = &metapb.Command_PutConsumer{PutConsumer: &metapb.PutConsumer{Consumer: &metapb.Consumer{
			Name: a.positional()[0], Rack: a.str("rack", "r1"), MaxVolumes: uint32(a.num("max", 0)), RegisteredAt: 7}}}
	case "plan", "cancel", "set", "pause", "limit", "cordon", "assign", "pin":
		a.planning(verb, c)
	case "scrub", "cancel-scrub", "report", "corrupt":
		s.integrity(verb, a, c)
	case "repository":
		c.Kind = &metapb.Command_RecordRepository{RecordRepository: &metapb.RecordRepositoryRequest{Target: a.positional()[0], RepositoryId: a.positional()[1], Replace: a.flag("replace")}}
	case "record":
		c.Kind = &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: &metapb.Event{Type: a.str("type", ""),
			Message: a.str("message", ""), VolumeId: id(a.str("volume", ""))}}}
	default:
		c.Kind = &metapb.Command_Fenced{Fenced: s.fenced(verb, a)}
	}
	return c
}

func (s *script) fenced(verb string, a args) *metapb.FencedCommand {
	v := volumeID(a.positional()[0])
	generation := a.num("generation", int(s.View().Grant(v).GetGeneration()))
	f := &metapb.FencedCommand{Fence: &metapb.Fence{VolumeId: v.String(), Generation: uint64(generation),
		Version: uint64(a.num("version", int(s.View().Volume(v).GetVersion())))}}
	switch verb {
	case "takeover":
		f.Kind = &metapb.FencedCommand_Takeover{Takeover: &metapb.Takeover{Replicas: a.replicas("members", generation), RaiseCacheEpoch: a.flag("raise")}}
	case "commit":
		f.Kind = &metapb.FencedCommand_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{ExtentGroups: a.extentGroups("runs"), Replicas: a.replicas("sealed", generation)}}
	case "move":
		f.Kind = &metapb.FencedCommand_MoveExtentGroup{MoveExtentGroup: &metapb.MoveExtentGroup{ExtentGroup: a.extentGroups("run")[0], FurtherGroups: a.indexes("further"), Replicas: a.replicas("sealed", generation)}}
	case "drop":
		f.Kind = &metapb.FencedCommand_DropReplica{DropReplica: &metapb.DropReplica{DiskId: a.id(1), ExtentGroups: a.indexes("runs")}}
	case "confirm-write-through":
		f.Kind = &metapb.FencedCommand_ConfirmWriteThrough{ConfirmWriteThrough: &metapb.ConfirmWriteThrough{}}
	case "take-cut":
		f.Kind = &metapb.FencedCommand_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: a.id(1), Generation: uint64(a.num("as", 1)), Attempt: uint64(a.num("attempt", 0))}}
	case "finish-cut":
		f.Kind = &metapb.FencedCommand_FinishClone{FinishClone: &metapb.FinishClone{VolumeId: a.id(1), FullDiskId: id(a.str("full", "")), FailedDiskId: id(a.str("failed", ""))}}
	case "leave":
		f.Kind = &metapb.FencedCommand_MarkOut{MarkOut: &metapb.MarkOut{DiskId: a.id(1), Restarted: a.flag("restarted"), Full: a.flag("full"), Least: uint32(a.num("least", 0))}}
	case "join":
		f.Kind = &metapb.FencedCommand_MarkIn{MarkIn: &metapb.MarkIn{Replica: a.replicas("member", generation)[0]}}
	case "confirm-size":
		f.Kind = &metapb.FencedCommand_ConfirmSize{ConfirmSize: &metapb.ConfirmSize{Size: a.size("size", "0")}}
	case "confirm-detach":
		f.Kind = &metapb.FencedCommand_ConfirmDetach{ConfirmDetach: &metapb.ConfirmDetach{AttachmentId: a.id(1)}}
	default:
		a.d.Fatalf(a.t, "unknown verb %q", verb)
	}
	return f
}

// extentGroups parses extent groups, written 0:d1:d2.
func (a args) extentGroups(key string) (groups []*metapb.ExtentGroup) {
	for _, text := range a.list(key) {
		parts := strings.Split(text, ":")
		index, _ := strconv.Atoi(parts[0])
		r := &metapb.ExtentGroup{Index: uint32(index)}
		for _, d := range parts[1:] {
			r.Disks = append(r.Disks, id(d))
		}
		groups = append(groups, r)
	}
	return groups
}

// replicas are written d1:in:boot/process/instance[:generation it was admitted in], or d1:out.
func (a args) replicas(key string, generation int) []*metapb.Replica {
	var replicas []*metapb.Replica
	for _, text := range a.list(key) {
		parts := strings.Split(text+":::", ":")
		m := &metapb.Replica{DiskId: id(parts[0]), AdmittedGeneration: uint64(generation)}
		m.State = metapb.Replica_State(metapb.Replica_State_value[strings.ToUpper(parts[1])])
		if i := strings.Split(parts[2], "/"); len(i) == 3 {
			m.Incarnation = &metapb.Incarnation{Boot: id(i[0]), Process: id(i[1]), Instance: id(i[2])}
		}
		if parts[3] != "" {
			m.AdmittedGeneration, _ = strconv.ParseUint(parts[3], 10, 64)
		}
		replicas = append(replicas, m)
	}
	return replicas
}

// disks are written d1:capacity[:STATE[:available]].
func (a args) disks() []*metapb.Disk {
	var disks []*metapb.Disk
	for _, text := range a.list("disks") {
		parts := strings.Split(text+":::", ":")
		d := &metapb.Disk{Id: id(parts[0]), Path: "/" + parts[0], Capacity: parseSize(a.t, parts[1]), State: metapb.Disk_ONLINE, IoMode: "direct", Reflink: !a.flag("ext4"),
			ReportedType: a.str("type", ""), FileSystem: a.str("file-system", ""),
			Incarnation: &metapb.Incarnation{Boot: id("b1"), Process: id(a.str("process", "p1")), Instance: id("i1")}}
		if parts[2] != "" {
			d.State = metapb.Disk_State(metapb.Disk_State_value[parts[2]])
		}
		if d.Available = d.Capacity; parts[3] != "" {
			d.Available = parseSize(a.t, parts[3])
		}
		if d.State == metapb.Disk_FAILED {
			d.Problem = "it broke"
		}
		disks = append(disks, d)
	}
	return disks
}

func (a args) policy() *metapb.Policy {
	enum := func(key, otherwise string, values map[string]int32) int32 {
		return values[strings.ToUpper(a.str(key, otherwise))]
	}
	return &metapb.Policy{
		Replicas:   uint32(a.num("replicas", 1)),
		Spread:     metapb.Policy_Spread(enum("spread", "rack", metapb.Policy_Spread_value)),
		Access:     metapb.Policy_Access(enum("access", "cluster", metapb.Policy_Access_value)),
		Durability: metapb.Policy_Durability(enum("durability", "flush", metapb.Policy_Durability_value)),
		OnFull:     metapb.Policy_OnFull(enum("on-full", "wait", metapb.Policy_OnFull_value)),
		BlockSize:  uint32(a.num("block-size", 4096)),
		FsType:     a.str("fs", ""),
		DiskType:   a.str("type", ""),
		Encrypted:  a.flag("encrypted"),
	}
}
