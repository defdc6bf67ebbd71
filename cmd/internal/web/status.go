package web

import (
	"cmp"
	"context"
	"slices"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const maxCauses = 20

type statusView struct {
	ClusterID   string             `json:"cluster_id"`
	Verdict     string             `json:"verdict"` // healthy, warning or error
	Problems    int                `json:"problems"`
	Causes      []view.Cause       `json:"causes"` // the most urgent of the problems
	Leader      string             `json:"leader"`
	Leaderless  bool               `json:"leaderless"` // ServersUp, DisksOnline, Capacity and Used are unknown
	Voters      int                `json:"voters"`
	Tolerance   string             `json:"tolerance"` // of the metadata service, as a sentence
	TLS         string             `json:"tls"`
	Servers     int64              `json:"servers"`
	ServersUp   int64              `json:"servers_up"`
	Disks       int64              `json:"disks"`
	DisksOnline int64              `json:"disks_online"`
	Volumes     int64              `json:"volumes"`
	Snapshots   int64              `json:"snapshots"`
	Deleted     int64              `json:"deleted"`
	Retention   int64              `json:"retention"` // of deleted volumes, in nanoseconds
	Attachments int64              `json:"attachments"`
	Capacity    int64              `json:"capacity"`
	Used        int64              `json:"used"`
	Space       *view.Space        `json:"space,omitempty"`
	Provisioned int64              `json:"provisioned"`
	Backups     view.BackupSummary `json:"backups,omitzero"`

	surveyedAt int64 // when the leader last looked into a backup target
}

func (s *site) readStatus(ctx context.Context) (statusView, error) {
	r, err := s.Cluster.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return statusView{}, err
	}
	causes := view.All(view.CauseOf, r.GetCauses())
	out := statusView{
		ClusterID: r.GetClusterId(), Verdict: verdict(causes), Problems: len(causes), Causes: head(causes, maxCauses),
		Leader: r.GetLeader(), Leaderless: apiclient.Leaderless(r), Voters: len(r.GetVoters()), Tolerance: r.GetFaultTolerance(), TLS: r.GetTlsMode().Text(),
		Servers: r.GetNodes(), ServersUp: r.GetNodesUp(), Disks: r.GetDisks(), DisksOnline: r.GetDisksOnline(),
		Volumes: r.GetVolumes(), Snapshots: r.GetSnapshots(), Deleted: r.GetDeletedVolumes(), Attachments: r.GetAttachments(),
		Capacity: r.GetCapacity(), Used: r.GetUsed(), Space: view.SpaceOf(r.GetSpace()), Provisioned: r.GetProvisioned(),
		Backups: view.BackupSummaryOf(r.GetBackups()), surveyedAt: r.GetBackupsSurveyedAt(), Retention: r.GetDeleteRetention(),
	}
	servers := s.servers.get
	if out.Leaderless { // a read would only time out
		servers = s.servers.peek
	}
	for i, c := range out.Causes {
		if kind, id, named := c.Object.Split(); named && kind == "disk" {
			out.Causes[i].Object = view.DiskObject(servers().value().diskName(id))
		}
	}
	return out, nil
}

func verdict(causes []view.Cause) string {
	switch {
	case len(causes) == 0:
		return "healthy"
	case slices.ContainsFunc(causes, func(c view.Cause) bool { return c.Severity == view.SeverityError }):
		return view.SeverityError
	}
	return view.SeverityWarning
}

// viewCondition gives a condition the form of a cause, which the page draws alike.
func viewCondition(condition *metapb.Condition) view.Cause {
	c := view.ConditionOf(condition)
	return view.Cause{Severity: cmp.Or(c.Severity, "unknown"), Object: c.Object, Problem: c.Problem, NextStep: c.Remedy}
}
