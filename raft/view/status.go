package view

import (
	"strings"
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

// The severities of causes and conditions.
const (
	SeverityWarning = "warning"
	SeverityError   = "error"
)

var severities = map[metapb.Condition_Severity]string{metapb.Condition_WARNING: SeverityWarning, metapb.Condition_ERROR: SeverityError}

// Object is the API's key for the subject of a problem: "node NAME", "disk ID", "volume NAME", or a
// single word such as "metadata".
type Object string

// Split returns the kind, and the name or id if there is one.
func (o Object) Split() (kind, name string, named bool) { return strings.Cut(string(o), " ") }

// NodeObject returns the key of a node.
func NodeObject(name string) Object { return Object("node " + name) }

// VolumeObject returns the key of a volume.
func VolumeObject(name string) Object { return Object("volume " + name) }

// DiskObject returns the key of a disk.
func DiskObject(id string) Object { return Object("disk " + id) }

// Cause is a root cause, which explains any number of conditions.
type Cause struct {
	Severity       string   `json:"severity"` // "error" or "warning"
	Kind           string   `json:"kind"`
	Object         Object   `json:"object"`
	Problem        string   `json:"problem"`
	Volumes        int64    `json:"volumes"`
	BlockedVolumes int64    `json:"blocked_volumes"`
	Examples       []string `json:"examples,omitempty"`
	Activity       string   `json:"activity,omitempty"`
	SecondsLeft    *int64   `json:"seconds_left,omitempty"`
	NextStep       string   `json:"next_step"`

	Snapshots int64             `json:"snapshots,omitempty"` // among Volumes
	Claims    map[string]string `json:"claims,omitempty"`    // of Object and Examples, by volume name
}

// CauseOf converts a cause.
func CauseOf(c *metapb.Cause) Cause {
	severity := SeverityWarning
	if c.GetError() {
		severity = SeverityError
	}
	return Cause{
		Severity: severity, Kind: c.GetKind(), Object: Object(c.GetObject()), Problem: c.GetProblem(),
		Volumes: c.GetVolumes(), BlockedVolumes: c.GetBlockedVolumes(), Examples: c.GetExamples(),
		Activity: c.GetActivity(), SecondsLeft: c.SecondsLeft, NextStep: c.GetNextStep(),
		Snapshots: c.GetSnapshots(), Claims: c.GetClaims(),
	}
}

// Condition is one problem of one object.
type Condition struct {
	Severity string `json:"severity"`
	Object   Object `json:"object"`
	Problem  string `json:"problem"`
	Remedy   string `json:"remedy"`
	Claim    string `json:"claim,omitempty"` // of Object; only in `gabion status --all`
}

// ConditionOf converts a condition.
func ConditionOf(c *metapb.Condition) Condition {
	return Condition{Severity: severities[c.GetSeverity()], Object: Object(c.GetObject()), Problem: c.GetProblem(), Remedy: c.GetRemedy()}
}
