package view

import (
	"time"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Status is the state of the cluster, as in `gabion status`.
type Status struct {
	ClusterID       string         `json:"cluster_id"`
	Healthy         bool           `json:"healthy"`
	Causes          []Cause        `json:"causes"`
	Conditions      []Condition    `json:"conditions"`
	Leader          string         `json:"leader"`
	Term            uint64         `json:"term"`
	AppliedIndex    uint64         `json:"applied_index"`
	Voters          []string       `json:"voters"`
	FeatureLevel    uint32         `json:"feature_level"`
	ExtentSize      int64          `json:"extent_size"`
	FaultTolerance  string         `json:"endurance"` // fault tolerance of the metadata service
	Nodes           int64          `json:"nodes"`
	WithoutDisks    int64          `json:"nodes_without_disks"`
	NodesUp         int64          `json:"nodes_up"`
	Disks           int64          `json:"disks"`
	DisksOnline     int64          `json:"disks_online"`
	Volumes         int64          `json:"volumes"`
	Snapshots       int64          `json:"snapshots"` // not counted in Volumes
	Deleted         DeletedSummary `json:"deleted,omitzero"`
	Backups         BackupSummary  `json:"backups,omitzero"`
	Attachments     int64          `json:"attachments"`
	Capacity        int64          `json:"capacity"`
	Used            int64          `json:"used"`
	Space           *Space         `json:"space,omitempty"`
	ProvisionedSize int64          `json:"provisioned"`
	DiskTypes       []DiskType     `json:"disk_types"`
	TLS             string         `json:"tls"` // the mode
	PlainNBD        bool           `json:"plain_nbd"`
	DefaultReplicas uint32         `json:"default_replicas,omitempty"`

	Leaderless bool `json:"-"` // see apiclient.Leaderless
}

// DiskType is the space of the working disks of one type.
type DiskType struct {
	Type     string `json:"type,omitempty"` // absent: unknown
	Disks    int64  `json:"disks"`
	Capacity int64  `json:"capacity"`
	Used     int64  `json:"used"`
}

func diskTypeOf(c *metapb.TypeCapacity) DiskType {
	return DiskType{c.GetType(), c.GetDisks(), c.GetCapacity(), c.GetUsed()}
}

// DeletedSummary describes the volumes that can be undeleted.
type DeletedSummary struct {
	Volumes          int64 `json:"volumes"`
	Used             int64 `json:"used"`
	RetentionSeconds int64 `json:"retention_seconds"`
}

// StatusOf converts a status.
func StatusOf(r *metapb.GetStatusResponse) Status {
	return Status{
		ClusterID: r.GetClusterId(), Healthy: len(r.GetConditions())+len(r.GetCauses()) == 0,
		Causes: All(CauseOf, r.GetCauses()), Conditions: All(ConditionOf, r.GetConditions()),
		Leader: r.GetLeader(), Term: r.GetTerm(), AppliedIndex: r.GetAppliedIndex(), Voters: append([]string{}, r.GetVoters()...),
		FaultTolerance: r.GetFaultTolerance(), WithoutDisks: r.GetNodesWithoutDisks(),
		FeatureLevel: r.GetFeatureLevel(), ExtentSize: r.GetExtentSize(),
		Nodes: r.GetNodes(), NodesUp: r.GetNodesUp(), Disks: r.GetDisks(), DisksOnline: r.GetDisksOnline(),
		Volumes: r.GetVolumes(), Snapshots: r.GetSnapshots(), Attachments: r.GetAttachments(),
		Deleted:  DeletedSummary{r.GetDeletedVolumes(), r.GetDeletedUsed(), r.GetDeleteRetention() / int64(time.Second)},
		Capacity: r.GetCapacity(), Used: r.GetUsed(), Space: SpaceOf(r.GetSpace()), ProvisionedSize: r.GetProvisioned(),
		DiskTypes: All(diskTypeOf, r.GetDiskTypes()), TLS: r.GetTlsMode().Text(), PlainNBD: r.GetPlainNbd(),
		DefaultReplicas: r.GetDefaultReplicas(), Backups: BackupSummaryOf(r.GetBackups()), Leaderless: apiclient.Leaderless(r),
	}
}
