package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/eventlog"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const eventDisk = "3f2a9c1e-4d51-4bd9-9a51-222222222222"

// eventService serves the events of a real state machine.
type eventService struct {
	metapb.UnimplementedMetadataServer
	t     *testing.T
	state *metadata.State
	now   time.Time
	// later has a function for each Watch that follows, which records events before they are sent.
	// The last stream ends with errEnough.
	later []func()
}

var errEnough = fmt.Errorf("%w: enough", block.ErrPermission)

func newEventService(t *testing.T) *eventService {
	h := &eventService{t: t, state: metadata.New(), now: time.Now().Add(-3 * time.Hour)}
	h.apply(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
		ClusterId: id1, ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1}}})
	return h
}

func (h *eventService) apply(c *metapb.Command) {
	h.now = h.now.Add(4 * time.Millisecond)
	c.Level, c.Time = metadata.Level, h.now.UnixNano()
	if r := h.state.Apply(h.state.View().Index()+1, c); r.Err != nil {
		h.t.Error(r.Err)
	}
}

func (h *eventService) record(e *metapb.Event) {
	h.apply(&metapb.Command{Actor: e.Actor, Kind: &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: e}}})
}

// storm records an event on a disk of n2 for each of the volumes v0, v1, and so on.
func (h *eventService) storm(kind string, volumes int) {
	for i := range volumes {
		h.record(&metapb.Event{Type: kind, VolumeId: block.UUID{1, byte(i), byte(i >> 8)}.String(), VolumeName: fmt.Sprint("v", i),
			Node: "n2", DiskId: eventDisk, Message: "disk 3f2a9c1e changed"})
	}
}

// outage takes two hours.
func (h *eventService) outage(volumes int) {
	h.record(&metapb.Event{Type: "NodeDown", Node: "n2", Message: "down"})
	h.storm("MemberLeft", volumes)
	h.now = h.now.Add(2 * time.Hour)
	h.record(&metapb.Event{Type: "NodeUp", Node: "n2", Message: "up"})
	h.storm("MemberJoined", volumes)
}

func (h *eventService) ListDisks(context.Context, *metapb.ListDisksRequest) (*metapb.ListDisksResponse, error) {
	return &metapb.ListDisksResponse{Disks: []*metapb.Disk{{Id: eventDisk, Node: "n2", Path: "/mnt/a"}}}, nil
}

func (h *eventService) ListEvents(_ context.Context, q *metapb.ListEventsRequest) (*metapb.ListEventsResponse, error) {
	return &metapb.ListEventsResponse{Groups: h.state.View().History(q), Index: h.state.View().Index()}, nil
}

func (h *eventService) Watch(r *metapb.WatchRequest, s grpc.ServerStreamingServer[metapb.Event]) error {
	if r.GetFollow() && len(h.later) > 0 {
		h.later[0]()
		h.later = h.later[1:]
	}
	v, after := h.state.View(), r.GetAfterIndex()
	if r.GetHistory() {
		after = v.ForgottenEvents()
	}
	events, kept := v.Events(after)
	if !kept {
		return metapb.ToStatus(fmt.Errorf("%w: no longer kept", metapb.ErrIndexGone))
	}
	for _, e := range events {
		_ = s.Send(e)
	}
	if r.GetFollow() {
		return metapb.ToStatus(errEnough)
	}
	return nil
}

func (h *eventService) events(flags string) (code int, out, errs string) {
	return h.gabion("events " + flags)
}

func (h *eventService) gabion(line string) (code int, out, errs string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(h.t, err)
	s := grpc.NewServer(grpc.WaitForHandlers(true))
	metapb.RegisterMetadataServer(s, h)
	done := make(chan struct{})
	go func() { defer close(done); _ = s.Serve(l) }()
	defer func() { s.Stop(); <-done }()
	var o, e bytes.Buffer
	code = run(h.t.Context(), &app.App{Out: &o, Err: &e}, append([]string{"--server", l.Addr().String()}, strings.Fields(line)...))
	return code, o.String(), e.String()
}

var eventRow = regexp.MustCompile(`(?m)^\d+ +\S+ \S+ +(\S+) +(\S+) +\S+ +(\d+)?`)

// outline reduces each row of a table to its type, its volume and the count of a burst.
func outline(table string) string {
	var rows []string
	for _, m := range eventRow.FindAllStringSubmatch(table, -1) {
		rows = append(rows, strings.TrimSpace(strings.Join(m[1:], " ")))
	}
	return strings.Join(rows, ", ")
}

func TestEventsKeepAnOutage(t *testing.T) {
	t.Parallel()
	h := newEventService(t)
	for _, name := range []string{"a", "b", "c"} {
		h.record(&metapb.Event{Type: "VolumeCreated", VolumeId: id1, VolumeName: name, Actor: "admin:ann", Message: "created"})
	}
	h.outage(1500)
	const created, left, joined = "VolumeCreated a, VolumeCreated b, VolumeCreated c", "MemberLeft (several) 1500", "MemberJoined (several) 1500"
	for flags, want := range map[string]string{
		"":                            created + ", NodeDown -, " + left + ", NodeUp -, " + joined,
		"--type NodeDown,nodeup":      "NodeDown -, NodeUp -",
		"--node n2 --type MemberLeft": left,
		"--node n1":                   "",
		"--disk n2:/mnt/a":            left + ", " + joined,
		"--volume b":                  "VolumeCreated b",
		"--volume " + id1:             created,
		"--volume v1234":              "MemberJoined v1234",
		"--since 2h":                  "NodeUp -, " + joined,
		"--until 2h --node n2":        "NodeDown -, " + left,
		"-n 1":                        joined,
		"--raw -n 2":                  "MemberJoined v1498, MemberJoined v1499",
		"--after 3004":                "MemberJoined v1498, MemberJoined v1499",
		"--after 3004 --volume v1499": "MemberJoined v1499",
	} {
		code, out, errs := h.events(flags)
		if got := outline(out); code != 0 || got != want || (want == "") != strings.Contains(errs, "no retained event matches") {
			t.Errorf("events %s: exit %d %s\n got %.300s\nwant %s", flags, code, errs, got, want)
		}
	}
	if _, out, _ := h.events(""); strings.Count(out, "(by admin:ann)") != 3 || !strings.Contains(out, "1500 events in 6s, the first: disk") {
		t.Errorf("the table lacks an actor or the length of a burst:\n%s", out)
	}
}

// Programs rely on the retained events having no gaps, and only the released fields.
func TestEventsAsJSONListEachRetainedEvent(t *testing.T) {
	t.Parallel()
	h := newEventService(t)
	h.record(&metapb.Event{Type: "VolumeCreated", VolumeId: id1, VolumeName: "db"})
	h.outage(1500)
	_, retained, _ := h.events("-o json --after 0")
	if n := strings.Count(retained, "\n"); n != metadata.EventsKept || strings.Contains(retained, "count") || strings.Contains(retained, "archived") {
		t.Fatalf("%d retained events: %.300s", n, retained)
	}
	outage := []string{"NodeDown 0 0 false", "NodeUp 0 0 false"}
	whole := []string{"VolumeCreated 0 0 false", outage[0], "MemberLeft 1500 1503 true", outage[1], "MemberJoined 500 2004 true"}
	for flags, want := range map[string][]string{"": outage, "--follow": nil, "--since 1d": whole, "--raw": whole, "--follow --since 1d": whole} {
		_, out, _ := h.events("-o json " + flags)
		older, ok := strings.CutSuffix(out, retained)
		if got := archivedLines(t, older); !ok || !slices.Equal(got, want) {
			t.Errorf("%q: the retained events end the list: %t; older entries: %.300s", flags, ok, fmt.Sprintf("%q", got))
		}
	}
}

func archivedLines(t *testing.T, text string) (lines []string) {
	t.Helper()
	for line := range strings.Lines(text) {
		var g view.EventGroup
		testkit.Check(t, json.Unmarshal([]byte(line), &g))
		mark := app.Choose(strings.Contains(line, `"archived":true`), "", " unmarked")
		lines = append(lines, fmt.Sprint(g.Type, " ", g.Count, " ", g.LastIndex, " ", g.SeveralVolumes, mark))
	}
	return lines
}

func TestASupportBundleHasTheWholeArchive(t *testing.T) {
	t.Parallel()
	h := newEventService(t)
	h.outage(1500)
	if _, out, errs := h.gabion("support-bundle -"); !strings.Contains(unpack(t, out)["events.jsonl"], "MemberLeft") {
		t.Errorf("the bundle lacks the archived events of volumes. %s", errs)
	}
}

func TestControlCharactersDoNotReachTheTerminal(t *testing.T) {
	t.Parallel()
	const name = "db\n\x1b[2Jforged"
	c := withEventsOfTwoNodes()
	c.conditions = []*metapb.Condition{{Object: "disk " + diskA, Problem: name, Remedy: name}}
	c.causes = []*metapb.Cause{{Object: "node n1", Problem: name, Volumes: 1, Examples: []string{name}, Activity: name, NextStep: name}}
	c.watch = func(_ *metapb.WatchRequest, s grpc.ServerStreamingServer[metapb.Event]) error {
		return s.Send(&metapb.Event{Index: 1, Type: "VolumeCreated", Node: "n1", VolumeName: name, Message: "cloned from " + name})
	}
	for _, line := range []string{"events", "node show n1", "status --all"} {
		if _, out, errs := c.gabion(t, strings.Fields(line)...); !strings.Contains(out, "forged") || strings.Contains(out, "\x1b") || strings.Contains(out, "db\n ") {
			t.Errorf("%s: %q %s", line, out, errs)
		}
	}
}

func TestEventsFollow(t *testing.T) {
	t.Parallel()
	first := func(kind string) (rows string) {
		for i := range eventlog.BurstSize - 1 {
			rows += fmt.Sprintf("%s v%d, ", kind, i)
		}
		return rows
	}
	for _, c := range []struct {
		flags   string
		volumes int
		want    string
		says    string
	}{
		{"", 100, "NodeDown -, " + first("MemberLeft") + "MemberLeft (several) 91, NodeUp -, " + first("MemberJoined") + "MemberJoined (several) 91", "enough"},
		{"--volume v50", 100, "MemberLeft v50, MemberJoined v50", "enough"},
		{"--node n2", 1500, "NodeDown -, MemberLeft (several) 1500, NodeUp -, MemberJoined (several) 1500", "fell behind after index 1"},
		{"-o json --node n2", 1500, "", "no longer kept"},
		{"--after 1", 1500, "", "no longer kept"},
	} {
		h := newEventService(t)
		h.later = []func(){func() { h.outage(c.volumes) }}
		_, out, errs := h.events("--follow " + c.flags)
		if got := outline(out); got != c.want || !strings.Contains(errs, c.says) || c.want == "" && out != "" {
			t.Errorf("%s with %d volumes: %s\n got %.600s\nwant %s", c.flags, c.volumes, errs, got, c.want)
		}
	}
}

func TestEventsRefuseBadFlags(t *testing.T) {
	t.Parallel()
	h := newEventService(t)
	for flags, says := range map[string]string{
		"--since yesterday":     "give an age such as 30m",
		"--since 9999-01-01":    "between 1970 and 2200",
		"--since 1h --until 2h": "--until is before --since",
		"--until 1h -f":         "--until cannot be combined",
		"--after 1 -n 5":        "--limit cannot be combined",
		"--volume=":             "must not be empty",
		"--node=":               "must not be empty",
		"--disk=":               "must not be empty",
		"-n -1":                 "cannot be negative",
		"--type Node*":          "words of the TYPE column",
	} {
		if code, _, errs := h.events(flags); code != 2 || !strings.Contains(errs, says) {
			t.Errorf("%s: exit %d %s", flags, code, errs)
		}
	}
}
