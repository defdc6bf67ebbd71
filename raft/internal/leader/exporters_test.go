package leader

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// exportRig is a leader with one volume that the nodes a and b share. Its time is simulated.
type exportRig struct {
	*Exporters
	t       *testing.T
	fleet   *statetest.Fleet
	id      block.VolumeID
	now     time.Time
	term    uint64
	steps   []func(context.Context)
	reports map[string]*metapb.ShareReport // by node
	noFence error                          // why no primary confirms a revocation
}

func newExportRig(t *testing.T) *exportRig {
	r := &exportRig{t: t, fleet: statetest.NewFleet(t, 3, 10, time.Unix(1, 0)), id: statetest.VolumeID(9), term: 1, reports: map[string]*metapb.ShareReport{}}
	r.Exporters = &Exporters{
		Env: Env{View: r.fleet.View, Clock: func() time.Time { return r.now }, Propose: func(_ context.Context, c *metapb.Command) (metadata.Result, error) {
			r.fleet.Commit(c)
			return metadata.Result{}, nil
		}},
		Revoke: func(_ context.Context, _ *metapb.Volume, a *metapb.Attachment) error {
			if r.noFence == nil {
				r.detach(a.GetId())
			}
			return r.noFence
		},
		NewToken: func() []byte { return make([]byte, 32) },
		Go:       func(f func(context.Context)) { r.steps = append(r.steps, f) },
	}
	for _, node := range []string{"a", "b"} {
		c := &metapb.ShareClient{Id: block.NewUUID().String(), Node: node}
		r.fleet.Commit(&metapb.Command{Kind: &metapb.Command_Share{Share: &metapb.ShareCommand{VolumeId: r.id.String(), Kind: &metapb.ShareCommand_Add{Add: c}}}})
		r.reports[node] = &metapb.ShareReport{VolumeId: r.id.String(), ClientId: c.Id, Candidate: true}
	}
	r.pass(time.Second, "a")
	r.pass(time.Second, "a", "b")
	r.want("at first", "a")
	return r
}

func (r *exportRig) detach(id string) {
	r.fleet.Commit(&metapb.Command{Kind: &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: r.id.String(), AttachmentId: id}}})
}

// pass runs the rounds of a period in which some nodes report.
func (r *exportRig) pass(d time.Duration, nodes ...string) {
	for end := r.now.Add(d); r.now.Before(end); r.steps = nil {
		for _, node := range nodes {
			r.Hear(r.View(), &metapb.ReportSharesRequest{Node: node, Address: node + ":1", Key: make([]byte, 32), Shares: []*metapb.ShareReport{r.reports[node]}})
		}
		r.now = r.now.Add(exportersEvery)
		r.Round(r.t.Context(), r.term)
		for _, step := range r.steps {
			step(r.t.Context())
		}
	}
}

func (r *exportRig) state(node string) *metapb.ShareState {
	return r.State(r.View(), node, r.reports[node])
}

func (r *exportRig) want(when, node string) {
	r.t.Helper()
	if _, c := exporterOf(r.View(), r.View().Volume(r.id)); c.GetNode() != node || c != nil && c.GetAddress() != node+":1" {
		r.t.Fatalf("%s the exporter is %v, want %q", when, c, node)
	}
}

func TestSilentExporterIsReplaced(t *testing.T) {
	r := newExportRig(t)
	r.pass(7*time.Second, "b")
	r.want("after 7 s", "a")
	r.pass(2*time.Second, "b")
	r.want("after 9 s", "b")
	if s := r.state("b"); len(s.GetSilent()) != 1 || s.GetShare() == nil || r.state("a").GetShare() != nil {
		t.Errorf("the exporter learns %v, and the other client %v", s, r.state("a"))
	}
}

func TestOnlyObservedSilenceCounts(t *testing.T) {
	r := newExportRig(t)
	r.now = r.now.Add(time.Hour)
	r.pass(6*time.Second, "b")
	r.want("after the leader was frozen", "a")
	r.term++
	r.pass(7*time.Second, "b")
	r.want("in a new term", "a")
}

func TestExporterSurvivesAnOutageOfAllNodes(t *testing.T) {
	r := newExportRig(t)
	r.pass(time.Minute)
	r.pass(2*time.Second, "b")
	r.pass(time.Minute, "a", "b")
	r.want("although the other node returned first", "a")
}

func TestExporterWithoutSuccessorStays(t *testing.T) {
	r := newExportRig(t)
	r.pass(time.Minute)
	r.want("while no node reports", "a")
	if p := r.Problems()[r.id.String()]; !p.Blocked || !strings.Contains(p.Text, "node a, has stopped reporting") {
		t.Errorf("the problem is %+v", p)
	}
	r.detach(r.reports["b"].ClientId)
	r.pass(time.Second)
	if users := r.View().Users(r.id); len(users) != 1 || users[0].GetNode() != "a" {
		t.Errorf("a silent exporter delays an unpublish: %v", users)
	}
}

func TestResignationEndsOneAttachment(t *testing.T) {
	r := newExportRig(t)
	r.reports["a"].Resigned, r.reports["b"].Candidate = r.state("a").GetAttachmentId(), false
	r.pass(time.Second, "a", "b")
	second := r.state("a").GetAttachmentId()
	r.pass(time.Second, "a", "b")
	if second == r.reports["a"].Resigned || r.state("a").GetAttachmentId() != second {
		t.Errorf("the attachments are %s, %s and %s", r.reports["a"].Resigned, second, r.state("a").GetAttachmentId())
	}
}

func TestClientLeavesWhenTheExporterConfirms(t *testing.T) {
	r := newExportRig(t)
	b := r.reports["b"].ClientId
	r.detach(b)
	r.reports["b"].Closed = []string{b} // not the exporter's word
	r.pass(time.Minute, "a", "b")
	if r.state("b").GetClient() != nil || !r.state("a").GetShare().Client(b).GetRevoking() {
		t.Fatalf("the client learns %v, and the exporter %v", r.state("b"), r.state("a"))
	}
	r.reports["a"].Closed = []string{b}
	r.pass(time.Second, "a")
	if c := r.state("a").GetShare().Client(b); c != nil {
		t.Errorf("left: %v", c)
	}
}

func TestNodeCannotReportForAnother(t *testing.T) {
	r := newExportRig(t)
	r.reports["thief"] = r.reports["a"]
	r.pass(9*time.Second, "thief", "b")
	r.want("although another node used its id", "b")
	if s := r.state("thief"); s.GetClient() != nil {
		t.Errorf("it learns %v", s)
	}
}

func TestFailedFenceIsTheProblem(t *testing.T) {
	r := newExportRig(t)
	r.noFence, r.reports["a"].Resigned = errors.New("its primary is down"), r.state("a").GetAttachmentId()
	r.reports["b"].Problem, r.reports["b"].Blocked = "waits", true
	r.pass(time.Second, "a", "b")
	if p := r.Problems()[r.id.String()]; !p.Blocked || !strings.Contains(p.Text, "its primary is down") {
		t.Errorf("the problem is %+v", p)
	}
}

func TestEveryClientLearnsOfAnOutage(t *testing.T) {
	r := newExportRig(t)
	a, b := r.reports["a"], r.reports["b"]
	a.Problem, a.Blocked = "cannot export it: its file system has stopped", true
	r.pass(time.Second, "a", "b")
	if got := r.state("b").GetOutage(); got != "Node a "+a.Problem {
		t.Errorf("the other client learns %q", got)
	}
	a.Problem, a.Blocked, a.Capacity = "", false, 1
	b.Problem, b.Blocked = "cannot reach its exporter", true
	r.pass(time.Second, "a", "b")
	if got := r.state("a").GetOutage(); got != "" {
		t.Errorf("one client's problem is an outage: %q", got)
	}
}
