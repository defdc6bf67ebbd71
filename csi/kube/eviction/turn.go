package eviction

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
)

// permit is a value of Label.
type permit string

const (
	refused permit = ""
	next    permit = "next"
	allowed permit = "allowed" // the pod may be evicted
	replace permit = "replace" // the StatefulSet may delete it
)

// releases reports whether a pod with this label can stop.
func (p permit) releases() bool { return p == allowed || p == replace }

const (
	settle = pause // as next; a stop under the previous holder's label shows in the pods by then
	// turnLength outlasts the intervals at which kubectl (5 s) and Cluster API (20 s) repeat an
	// eviction.
	turnLength = 30 * time.Second
)

// verdict is the decision about one pod.
type verdict struct {
	pod       kube.Pod
	obstacle  string
	candidate bool   // it needs only its turn
	goal      permit // what a candidate gets in its turn
	checked   bool   // by the metadata service, which must also record its permit
	permit    permit
}

// held returns the permit that the pod had when it was read.
func (v *verdict) held() permit { return permit(v.pod.Metadata.Labels[Label]) }

// turn records since when a Guard has seen the same pod hold the turn, among the same pods.
type turn struct {
	holder, identity string
	since            time.Time
}

// assign gives the turn to one of the candidates.
func (t *turn) assign(verdicts []*verdict, identity string, now time.Time) {
	candidates := slices.DeleteFunc(slices.Clone(verdicts), func(v *verdict) bool { return !v.candidate })
	if len(candidates) == 0 {
		*t = turn{}
		return
	}
	i := max(slices.IndexFunc(candidates, func(v *verdict) bool { return v.held() != refused }), 0)
	holder := candidates[i]
	contested := slices.ContainsFunc(verdicts, func(v *verdict) bool { return v != holder && v.held() != refused && v.permit == refused })
	known := t.holder == holder.pod.Metadata.UID && t.identity == identity
	if !known || contested || holder.held() == refused {
		*t = turn{holder.pod.Metadata.UID, identity, now}
		holder.permit = next
		return
	}
	switch age := now.Sub(t.since); {
	case age < settle && holder.held() != holder.goal: // another controller may have watched for longer
		holder.permit = next
	case age < settle+turnLength || len(candidates) == 1:
		holder.permit = holder.goal
	default:
		holder = candidates[(i+1)%len(candidates)]
		*t = turn{holder.pod.Metadata.UID, identity, now}
		holder.permit = next
	}
}
