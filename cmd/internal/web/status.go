package web

import (
	"cmp"
	"context"
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const maxCauses = 20

type statusView struct {
	view.Status        // with only the most urgent causes, and without conditions
	Verdict     string `json:"verdict"`  // healthy, warning or error
	Problems    int    `json:"problems"` // all causes
	NoLeader    bool   `json:"leaderless"`

	surveyedAt int64 // when the leader last looked into a backup target
}

func (s *site) readStatus(ctx context.Context) (statusView, error) {
	r, err := s.Cluster.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return statusView{}, err
	}
	all := view.StatusOf(r)
	out := statusView{all, verdict(all.Causes), len(all.Causes), all.Leaderless, r.GetBackupsSurveyedAt()}
	out.Causes, out.Conditions = head(all.Causes, maxCauses), nil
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
