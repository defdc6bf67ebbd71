package web

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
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

// maxTasks bounds the listed moves, obstacles and scrubs, each.
const maxTasks = 4

// activityView is the cluster's background work.
type activityView struct {
	Resyncs    []taskView `json:"resyncs"` // one for each server, counted in replicas
	Moves      *movesView `json:"moves"`   // nil: unknown
	Scrubs     []taskView `json:"scrubs"`
	ScrubCount int        `json:"scrub_count"`
}

// movesView is the planner's work: rebuilds, drains and rebalancing.
type movesView struct {
	Paused    bool         `json:"paused"`
	Rate      int64        `json:"rate"` // the limit, in bytes per second; 0: none
	Kind      string       `json:"kind"` // of the first planned move
	Done      int64        `json:"done"`
	Total     int64        `json:"total"`
	Running   int64        `json:"running"`
	Queued    int64        `json:"queued"`
	Blocked   int64        `json:"blocked"`
	Transfers []taskView   `json:"transfers"` // running
	Obstacles []view.Cause `json:"obstacles"`
}

type taskView struct {
	Kind        string `json:"kind"` // resync, scrub, or the reason of a move
	Name        string `json:"name"` // of the server or the volume
	VolumeID    string `json:"volume_id,omitempty"`
	From        string `json:"from,omitempty"`
	To          string `json:"to,omitempty"`
	Done        int64  `json:"done"`
	Total       int64  `json:"total"`
	SecondsLeft *int64 `json:"seconds_left,omitempty"`
}

// activity combines several sources. It returns what it has, with the first of their errors. It
// reads them concurrently, because without a quorum each takes its whole timeout.
func (s *site) activity() reading[activityView] {
	status, pendingMoves, pendingScrubs := s.status.start(), s.rebalance.start(), s.scrubs.start()
	servers, moves, scrubs, causes := s.servers.get(), <-pendingMoves, <-pendingScrubs, (<-status).value().Causes
	out := activityView{
		Resyncs: []taskView{}, Moves: moves.Data,
		Scrubs: append([]taskView{}, head(scrubs.value(), maxTasks)...), ScrubCount: len(scrubs.value()),
	}
	for _, server := range servers.value().Servers {
		if server.State == "resyncing" {
			out.Resyncs = append(out.Resyncs, viewResync(server, causes))
		}
	}
	return reading[activityView]{Data: &out, ReadAt: servers.ReadAt, Error: cmp.Or(servers.Error, moves.Error, scrubs.Error)}
}

func viewResync(server serverView, causes []view.Cause) taskView {
	task := taskView{Kind: "resync", Name: server.Name, Done: server.mostOutdated - server.Outdated, Total: server.mostOutdated}
	for _, c := range causes {
		if c.Kind == "Resync" && c.Object == view.NodeObject(server.Name) {
			task.SecondsLeft = c.SecondsLeft
		}
	}
	return task
}

func (s *site) readMoves(ctx context.Context) (movesView, error) {
	r, err := s.Cluster.GetRebalance(ctx, &metapb.GetRebalanceRequest{})
	if err != nil {
		return movesView{}, err
	}
	out := movesView{
		Paused: r.GetSettings().GetPaused(), Rate: r.GetSettings().GetRate(), Done: r.GetBytesDone(), Total: r.GetBytesDone() + r.GetBytesLeft(),
		Running: r.GetRunning(), Queued: r.GetQueued(), Blocked: r.GetBlocked(), Transfers: []taskView{},
		Obstacles: view.All(viewObstacle, head(r.GetObstacles(), maxTasks)),
	}
	servers := s.servers.get().value()
	for _, t := range head(r.GetTransfers(), maxTasks) {
		out.Kind = cmp.Or(out.Kind, word(t.GetReason()))
		if t.GetState() == metapb.Transfer_RUNNING {
			out.Transfers = append(out.Transfers, taskView{
				Kind: word(t.GetReason()), Name: t.GetVolumeName(), VolumeID: t.GetVolumeId(),
				From: servers.diskName(t.GetFromDisk()), To: servers.diskName(t.GetToDisk()),
				Done: t.GetBytesDone(), Total: t.GetBytesDone() + t.GetBytesLeft(),
			})
		}
	}
	return out, nil
}

func viewObstacle(o *metapb.Obstacle) view.Cause {
	return view.Cause{Severity: "warning", Object: view.VolumeObject(o.GetVolumeName()), Problem: o.GetProblem(), NextStep: o.GetRemedy()}
}

// Only a listing of all volumes finds new scrubs. The pause between two grows with their cost.
const (
	scrubSearchPerVolume = 10 * time.Millisecond
	maxScrubSearchPause  = time.Minute
)

// scrubReader reads the running scrubs. Between listings, it follows only those that the page shows.
type scrubReader struct {
	cluster    metapb.MetadataClient
	running    []taskView
	nextSearch time.Time
}

func (r *scrubReader) read(ctx context.Context) ([]taskView, error) {
	update := r.search
	if time.Now().Before(r.nextSearch) {
		update = r.follow
	}
	running, err := update(ctx)
	if err == nil {
		r.running = running
	}
	return running, err
}

func (r *scrubReader) search(ctx context.Context) (running []taskView, err error) {
	var pause time.Duration
	err = apiclient.VolumePages(ctx, r.cluster, &metapb.ListVolumesRequest{MaxEntries: listingPage}, func(page *metapb.ListVolumesResponse) {
		for _, v := range page.GetVolumes() {
			running, pause = appendScrub(running, v), pause+scrubSearchPerVolume
		}
	})
	if err == nil {
		r.nextSearch = time.Now().Add(min(pause, maxScrubSearchPause))
	}
	return running, err
}

func (r *scrubReader) follow(ctx context.Context) (running []taskView, err error) {
	shown := head(r.running, maxTasks)
	for _, task := range shown {
		v, err := r.cluster.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: task.VolumeID}})
		if err != nil && !errors.Is(err, block.ErrNotFound) {
			return nil, err
		}
		running = appendScrub(running, v.GetVolume())
	}
	return slices.Concat(running, r.running[len(shown):]), nil
}

// appendScrub appends the volume's scrub, if one is running.
func appendScrub(tasks []taskView, v *metapb.Volume) []taskView {
	scrub := v.GetIntegrity().GetRunning()
	if scrub == nil {
		return tasks
	}
	return append(tasks, taskView{Kind: "scrub", Name: v.GetName(), VolumeID: v.GetId(), Done: scrub.GetBytesDone(), Total: scrub.GetBytesTotal()})
}
