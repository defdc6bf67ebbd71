package view

import (
	"strings"

	"github.com/gabion-storage/gabion/raft/metapb"
)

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
