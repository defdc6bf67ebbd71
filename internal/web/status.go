package web

import (
	"context"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const maxCauses = 20

type statusView struct {
	ClusterID   string      `json:"cluster_id"`
	Verdict     string      `json:"verdict"` // healthy, warning or error
	Problems    int         `json:"problems"`
	Causes      []causeView `json:"causes"` // the most urgent of the problems
	Leader      string      `json:"leader"`
	Leaderless  bool        `json:"leaderless"` // ServersUp, DisksOnline, Capacity and Used are unknown
	Voters      int         `json:"voters"`
	Tolerance   string      `json:"tolerance"` // of the metadata service, as a sentence
	TLS         string      `json:"tls"`
	Servers     int64       `json:"servers"`
	ServersUp   int64       `json:"servers_up"`
	Disks       int64       `json:"disks"`
	DisksOnline int64       `json:"disks_online"`
	Volumes     int64       `json:"volumes"`
	Snapshots   int64       `json:"snapshots"`
	Attachments int64       `json:"attachments"`
	Capacity    int64       `json:"capacity"`
	Used        int64       `json:"used"`
	Provisioned int64       `json:"provisioned"`
}

// causeView is a root cause, or a single condition.
type causeView struct {
	Severity    string   `json:"severity"` // warning or error
	Kind        string   `json:"kind,omitempty"`
	Object      string   `json:"object"`
	Problem     string   `json:"problem"`
	Volumes     int64    `json:"volumes,omitempty"`
	Blocked     int64    `json:"blocked,omitempty"`
	Examples    []string `json:"examples,omitempty"`
	Activity    string   `json:"activity,omitempty"`
	SecondsLeft *int64   `json:"seconds_left,omitempty"`
	NextStep    string   `json:"next_step"`
}

func (s *site) readStatus(ctx context.Context) (statusView, error) {
	r, err := s.cluster.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return statusView{}, err
	}
	causes := viewAll(viewCause, r.GetCauses())
	if len(causes) == 0 { // an older leader sends only conditions
		causes = viewAll(viewCondition, r.GetConditions())
		slices.SortStableFunc(causes, func(a, b causeView) int { return strings.Compare(a.Severity, b.Severity) })
	}
	view := statusView{
		ClusterID: r.GetClusterId(), Verdict: verdict(causes), Problems: len(causes), Causes: head(causes, maxCauses),
		Leader: r.GetLeader(), Leaderless: apiclient.Leaderless(r), Voters: len(r.GetVoters()), Tolerance: r.GetEndurance(), TLS: r.GetTlsMode().Text(),
		Servers: r.GetNodes(), ServersUp: r.GetNodesUp(), Disks: r.GetDisks(), DisksOnline: r.GetDisksOnline(),
		Volumes: r.GetVolumes(), Snapshots: r.GetSnapshots(), Attachments: r.GetAttachments(),
		Capacity: r.GetCapacity(), Used: r.GetUsed(), Provisioned: r.GetProvisioned(),
	}
	servers := s.servers.get
	if view.Leaderless { // a read would only time out
		servers = s.servers.peek
	}
	for i, c := range view.Causes {
		if id, ok := strings.CutPrefix(c.Object, "disk "); ok {
			view.Causes[i].Object = "disk " + servers().value().diskName(id)
		}
	}
	return view, nil
}

func verdict(causes []causeView) string {
	switch {
	case len(causes) == 0:
		return "healthy"
	case slices.ContainsFunc(causes, func(c causeView) bool { return c.Severity == "error" }):
		return "error"
	}
	return "warning"
}

func viewCause(c *metapb.Cause) causeView {
	view := causeView{
		Severity: "warning", Kind: c.GetKind(), Object: c.GetObject(), Problem: c.GetProblem(),
		Volumes: c.GetVolumes(), Blocked: c.GetBlockedVolumes(), Examples: c.GetExamples(),
		Activity: c.GetActivity(), SecondsLeft: c.SecondsLeft, NextStep: c.GetNextStep(),
	}
	if c.GetError() {
		view.Severity = "error"
	}
	return view
}

func viewCondition(c *metapb.Condition) causeView {
	return causeView{Severity: word(c.GetSeverity()), Object: c.GetObject(), Problem: c.GetProblem(), NextStep: c.GetRemedy()}
}
