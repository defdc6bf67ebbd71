package controller

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Policy holds a volume's StorageClass parameters; a zero field selects the cluster's default. The
// table in raft/metapb/policy.go defines their spellings, values and defaults.
type Policy struct {
	Replicas   uint32 // 1 to 3
	Spread     Spread
	Access     Access
	Durability Durability
	OnFull     OnFull
	BlockSize  uint32 // 512 or 4096
	FSType     string // empty if unspecified; the service only compares it in a repeated create
	DiskType   string // empty: any
	Encrypted  bool   // sizes in this package exclude the header
	IOPS       uint64 // 0: unlimited
	Throughput uint64 // bytes per second; 0: unlimited
	Checksums  Checksums
	Locality   string

	Preallocate string // "true" or "false"; empty: false

	SnapshotSchedule string // empty: none
	SnapshotKeep     uint32
	BackupSchedule   string // empty: none
	BackupKeep       uint32
	BackupTarget     string
	ScheduleGroup    string

	BackupKeepDaily   uint32
	BackupKeepWeekly  uint32
	BackupKeepMonthly uint32
	BackupPolicy      string // empty: inherit
}

// Types of the enumerated parameters; "" selects the default.
type (
	Spread     string
	Access     string
	Durability string
	OnFull     string
	Checksums  string
)

// Values of the enumerated parameters. AccessCell means the whole cluster.
const (
	SpreadRack   Spread     = "rack"
	SpreadNode   Spread     = "node"
	AccessCell   Access     = "cluster"
	AccessRack   Access     = "rack"
	Flush        Durability = "flush"
	WriteThrough Durability = "write-through"
	OnFullWait   OnFull     = "wait"
	OnFullError  OnFull     = "error"
	ChecksumsOn  Checksums  = "true"
	ChecksumsOff Checksums  = "false"
)

// Proto converts the policy to the form that the policy table and the metadata API use.
func (p Policy) Proto() *metapb.Policy {
	out := &metapb.Policy{Replicas: p.Replicas, BlockSize: p.BlockSize, FsType: p.FSType, DiskType: p.DiskType, Encrypted: p.Encrypted}
	out.Iops, out.Throughput = &p.IOPS, &p.Throughput
	out.SnapshotSchedule, out.SnapshotKeep = p.SnapshotSchedule, p.SnapshotKeep
	out.BackupSchedule, out.BackupKeep, out.BackupTarget = p.BackupSchedule, p.BackupKeep, p.BackupTarget
	out.ScheduleGroup = p.ScheduleGroup
	out.BackupKeepDaily, out.BackupKeepWeekly, out.BackupKeepMonthly = &p.BackupKeepDaily, &p.BackupKeepWeekly, &p.BackupKeepMonthly
	out.DropRemovedLimits()
	out.SetText("spread", string(p.Spread))
	out.SetText("access", string(p.Access))
	out.SetText("durability", string(p.Durability))
	out.SetText("on-full", string(p.OnFull))
	out.SetText("checksums", string(p.Checksums))
	out.SetText("locality", p.Locality)
	out.SetText("preallocate", p.Preallocate)
	out.SetText("backup-policy", p.BackupPolicy)
	return out
}

// PolicyFromProto is the inverse of Policy.Proto.
func PolicyFromProto(p *metapb.Policy) Policy {
	return Policy{
		Replicas:   p.GetReplicas(),
		Spread:     Spread(p.Text("spread")),
		Access:     Access(p.Text("access")),
		Durability: Durability(p.Text("durability")),
		OnFull:     OnFull(p.Text("on-full")),
		BlockSize:  p.GetBlockSize(),
		FSType:     p.GetFsType(),
		DiskType:   p.GetDiskType(),
		Encrypted:  p.GetEncrypted(),
		IOPS:       p.GetIops(),
		Throughput: p.GetThroughput(),
		Checksums:  Checksums(p.Text("checksums")),
		Locality:   p.Text("locality"),

		Preallocate: p.Text("preallocate"),

		SnapshotSchedule: p.GetSnapshotSchedule(),
		SnapshotKeep:     p.GetSnapshotKeep(),
		BackupSchedule:   p.GetBackupSchedule(),
		BackupKeep:       p.GetBackupKeep(),
		BackupTarget:     p.GetBackupTarget(),
		ScheduleGroup:    p.GetScheduleGroup(),

		BackupKeepDaily:   p.GetBackupKeepDaily(),
		BackupKeepWeekly:  p.GetBackupKeepWeekly(),
		BackupKeepMonthly: p.GetBackupKeepMonthly(),
		BackupPolicy:      p.Text("backup-policy"),
	}
}

// unmetBy describes the given parameters that a policy does not have, or returns "". It ignores the
// file system, which a volume capability may also name.
func (s settings) unmetBy(actual Policy) string {
	return describeUnmet(slices.DeleteFunc(actual.Proto().Differences(s.policy()), func(d metapb.PolicyDifference) bool {
		return s[d.Key] == "" || d.Key == driver.FSTypeKey
	}))
}

// describeUnmet formats differences with their StorageClass keys, skipping the parameters that the
// request leaves unset.
func describeUnmet(differences []metapb.PolicyDifference) string {
	var list []string
	for _, d := range differences {
		if d.Requested != "" {
			list = append(list, fmt.Sprintf("%s is %s, not %s", d.Key, cmp.Or(d.Actual, "any"), d.Requested))
		}
	}
	return strings.Join(list, ", ")
}
