package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/eventlog"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// fakeService is a metadata service with fixed answers. The scripts in cmd/gabion use the real one.
type fakeService struct {
	metapb.UnimplementedMetadataServer
	get        func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error)
	list       func(*metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error)
	attach     func(*metapb.AttachRequest) (*metapb.AttachResponse, error)
	detach     func(*metapb.DetachRequest) (*metapb.DetachResponse, error)
	scrub      func(*metapb.ScrubVolumeRequest) *metapb.Scrub
	resize     func(*metapb.ResizeVolumeRequest) error
	nodes      []*metapb.Node
	disks      []*metapb.Disk
	space      *metapb.Space // of the cluster and of diskA
	watch      func(*metapb.WatchRequest, grpc.ServerStreamingServer[metapb.Event]) error
	fate       map[string]metapb.LookupVolumeResponse_State
	conditions []*metapb.Condition
	causes     []*metapb.Cause
	eventsErr  error    // of ListEvents
	actedOn    []string // the disks of the last Drain or DeclareLost
}

func (c *fakeService) Drain(_ context.Context, r *metapb.DrainRequest) (*metapb.DrainResponse, error) {
	c.actedOn = []string{r.GetDisk()}
	return &metapb.DrainResponse{Disks: c.disks}, nil
}

func (c *fakeService) DeclareLost(_ context.Context, r *metapb.DeclareLostRequest) (*metapb.Volume, error) {
	c.actedOn = r.GetDisks()
	return aVolume().GetVolume(), nil
}

func (c *fakeService) LookupVolume(_ context.Context, r *metapb.LookupVolumeRequest) (*metapb.LookupVolumeResponse, error) {
	return &metapb.LookupVolumeResponse{State: c.fate[r.GetVolumeId()]}, nil
}

func (c *fakeService) GetVolume(_ context.Context, r *metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
	v, err := c.get(r)
	return v, metapb.ToStatus(err)
}

func (c *fakeService) ListVolumes(_ context.Context, r *metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error) {
	if c.list == nil {
		return &metapb.ListVolumesResponse{}, nil
	}
	v, err := c.list(r)
	return v, metapb.ToStatus(err)
}

func (c *fakeService) ListDisks(context.Context, *metapb.ListDisksRequest) (*metapb.ListDisksResponse, error) {
	out := &metapb.ListDisksResponse{Disks: c.disks}
	if c.space != nil {
		out.Spaces = map[string]*metapb.Space{diskA: c.space}
	}
	return out, nil
}

func (c *fakeService) ListNodes(context.Context, *metapb.ListNodesRequest) (*metapb.ListNodesResponse, error) {
	return &metapb.ListNodesResponse{Nodes: c.nodes}, nil
}

func (c *fakeService) ResizeVolume(_ context.Context, r *metapb.ResizeVolumeRequest) (*metapb.Volume, error) {
	return &metapb.Volume{Name: "db", Size: r.GetSize()}, metapb.ToStatus(c.resize(r))
}

func (c *fakeService) MoveVolume(_ context.Context, r *metapb.MoveVolumeRequest) (*metapb.MoveVolumeResponse, error) {
	return &metapb.MoveVolumeResponse{Node: r.GetNode()}, nil
}

func (c *fakeService) Attach(_ context.Context, r *metapb.AttachRequest) (*metapb.AttachResponse, error) {
	v, err := c.attach(r)
	return v, metapb.ToStatus(err)
}

func (c *fakeService) Detach(_ context.Context, r *metapb.DetachRequest) (*metapb.DetachResponse, error) {
	v, err := c.detach(r)
	return v, metapb.ToStatus(err)
}

func (c *fakeService) Watch(r *metapb.WatchRequest, s grpc.ServerStreamingServer[metapb.Event]) error {
	return metapb.ToStatus(c.watch(r, s))
}

// ListEvents lists the matching events that watch sends.
func (c *fakeService) ListEvents(_ context.Context, q *metapb.ListEventsRequest) (*metapb.ListEventsResponse, error) {
	list := &eventList{query: q}
	if c.watch == nil || c.eventsErr != nil {
		return &list.answer, c.eventsErr
	}
	return &list.answer, metapb.ToStatus(c.watch(&metapb.WatchRequest{}, list))
}

type eventList struct {
	grpc.ServerStream
	query  *metapb.ListEventsRequest
	answer metapb.ListEventsResponse
}

func (l *eventList) Send(e *metapb.Event) error {
	if g := eventlog.Single(e); eventlog.Matches(l.query, g) {
		l.answer.Groups = append(l.answer.Groups, g)
	}
	l.answer.Index = e.GetIndex()
	return nil
}

func (c *fakeService) GetStatus(context.Context, *metapb.GetStatusRequest) (*metapb.GetStatusResponse, error) {
	return &metapb.GetStatusResponse{AppliedIndex: 10, Conditions: c.conditions, Causes: c.causes, Space: c.space}, nil
}

// serve returns the address of a server that ends with the test.
func (c *fakeService) serve(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	s := grpc.NewServer()
	metapb.RegisterMetadataServer(s, c)
	done := make(chan struct{})
	go func() { defer close(done); _ = s.Serve(l) }()
	t.Cleanup(func() { s.Stop(); <-done })
	return l.Addr().String()
}

// gabion runs a command line against the service.
func (c *fakeService) gabion(t *testing.T, args ...string) (code int, out, errs string) {
	t.Helper()
	var o, e bytes.Buffer
	code = run(t.Context(), &app.App{Out: &o, Err: &e}, append([]string{"--server", c.serve(t)}, args...))
	return code, o.String(), e.String()
}

var id1 = "6f1b7a52-4d51-4bd9-9a51-111111111111"

func aVolume(attached ...string) *metapb.GetVolumeResponse {
	r := &metapb.GetVolumeResponse{Volume: &metapb.Volume{Id: id1, Name: "db", Size: 10 << 30, WantedSize: 10 << 30}}
	for _, n := range attached {
		r.Attachments = append(r.Attachments, &metapb.Attachment{Id: "att-" + n, VolumeId: id1, Node: n})
	}
	return r
}

func TestListReadsAllPages(t *testing.T) {
	t.Parallel()
	c := &fakeService{list: func(r *metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error) {
		switch r.GetStartingToken() {
		case "":
			return &metapb.ListVolumesResponse{Volumes: []*metapb.Volume{{Name: "a"}, {Name: "b"}}, NextToken: "b"}, nil
		case "b":
			return &metapb.ListVolumesResponse{Volumes: []*metapb.Volume{{Name: "c"}}}, nil
		}
		return nil, fmt.Errorf("%w: token", metapb.ErrPageToken)
	}}
	code, out, errs := c.gabion(t, "volume", "list", "-o", "json")
	var got []view.Volume
	if err := json.Unmarshal([]byte(out), &got); code != 0 || err != nil || len(got) != 3 || got[2].Name != "c" {
		t.Errorf("exit %d %s\n%s", code, errs, out)
	}
}

// B062: a printed name cannot be confused with the surrounding text or with another name.
func TestB062NamesAreShownUnambiguously(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]string{
		"db": "db", "a/b": "a/b", "🧱": "🧱", "-rf": "-rf", "pvc-6f1b": "pvc-6f1b", "é": "é",
		"a\tb": `"a\tb"`, "a\nb": `"a\nb"`, "a\r": `"a\r"`, "a b": `"a b"`, " ": `" "`, `a\tb`: `"a\\tb"`, `"db"`: `"\"db\""`,
		"\u2028": `"\u2028"`, "\u202edb": `"\u202edb"`, "\u00a0": `"\u00a0"`,
	} {
		if got := text.Quote(name); got != want {
			t.Errorf("%q is shown as %s", name, got)
		}
	}
	v := aVolume()
	v.Volume.Name = "a\nb"
	v.Conditions = []*metapb.Condition{{Object: "volume a\nb", Problem: "It waits.", Remedy: "Wait."}}
	c := &fakeService{
		list: func(*metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error) {
			return &metapb.ListVolumesResponse{Volumes: []*metapb.Volume{v.Volume, {Name: "db"}}}, nil
		},
		get:        func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return v, nil },
		detach:     func(*metapb.DetachRequest) (*metapb.DetachResponse, error) { return &metapb.DetachResponse{}, nil },
		conditions: v.Conditions,
		causes:     []*metapb.Cause{{Object: "volume a\nb", Problem: "It waits."}},
		attach: func(*metapb.AttachRequest) (*metapb.AttachResponse, error) {
			return &metapb.AttachResponse{Volume: v.Volume, Attachment: &metapb.Attachment{Id: "att", Node: "k1"}}, nil
		},
	}
	for _, args := range [][]string{{"volume", "list"}, {"volume", "show", "x"}, {"detach", "x", "--node", "k1"}, {"status"}, {"attach", "x"}} {
		_, out, errs := c.gabion(t, args...)
		if all := out + errs; !strings.Contains(all, `"a\nb"`) || strings.Contains(all, "a\nb") {
			t.Errorf("%v:\n%s", args, all)
		}
	}
	if _, out, _ := c.gabion(t, "__complete", "volume", "show", ""); !strings.HasPrefix(out, "db\n") {
		t.Errorf("a shell is offered %q", out)
	}
}

// The argument is looked up as a name first, then as an id.
func TestVolumeByNameOrID(t *testing.T) {
	t.Parallel()
	var asked []string
	c := &fakeService{get: func(r *metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
		asked = append(asked, r.GetVolume().GetName()+"|"+r.GetVolume().GetId())
		if r.GetVolume().GetId() == id1 || r.GetVolume().GetName() == "db" {
			return aVolume(), nil
		}
		return nil, fmt.Errorf("%w: no volume %s", block.ErrNotFound, r.GetVolume().GetName())
	}}
	if code, out, _ := c.gabion(t, "volume", "show", id1); code != 0 || !strings.Contains(out, "10GiB (10737418240 bytes)") {
		t.Errorf("exit %d\n%s", code, out)
	}
	if code, _, errs := c.gabion(t, "volume", "show", "nothing"); code != 1 || !strings.Contains(errs, "no volume nothing") {
		t.Errorf("exit %d %s", code, errs)
	}
	if want := id1 + "| |" + id1 + " nothing|"; strings.Join(asked, " ") != want {
		t.Errorf("asked %v, want %s", asked, want)
	}
}

// Text that refers to two volumes is refused, so that the wrong one cannot be deleted. With --id it
// is always an id.
func TestNameThatIsAnotherVolumesID(t *testing.T) {
	t.Parallel()
	id2, there := "6f1b7a52-4d51-4bd9-9a51-222222222222", true
	c := &fakeService{fate: map[string]metapb.LookupVolumeResponse_State{id1: metapb.LookupVolumeResponse_LIVE}, get: func(r *metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
		switch v := r.GetVolume(); {
		case v.GetId() == id1 && there:
			return aVolume(), nil
		case v.GetId() == id2, v.GetName() == id1:
			return &metapb.GetVolumeResponse{Volume: &metapb.Volume{Id: id2, Name: id1, Size: 4096}}, nil
		}
		return nil, fmt.Errorf("%w: no such volume", block.ErrNotFound)
	}}
	refused := func(text string) {
		t.Helper()
		if code, out, errs := c.gabion(t, "volume", "show", text); code != 2 || out != "" || !strings.Contains(errs, "write --id "+id2+" for the former") {
			t.Errorf("exit %d\n%s%s", code, out, errs)
		}
	}
	refused(id1)
	for id, name := range map[string]string{id1: "db", id2: id1} {
		if code, out, errs := c.gabion(t, "volume", "show", "--id", id); code != 0 || !strings.Contains(out, "name         "+name+"\n") {
			t.Errorf("--id %s: exit %d\n%s%s", id, code, out, errs)
		}
	}
	there, c.fate[id1] = false, metapb.LookupVolumeResponse_TOMBSTONE // a script deletes it again
	refused(id1)
	c.fate[id1] = metapb.LookupVolumeResponse_UNKNOWN
	if code, _, errs := c.gabion(t, "volume", "show", id1); code != 0 {
		t.Errorf("a name that is no volume's id: exit %d %s", code, errs)
	}
}

func TestMoveSaysWhoServes(t *testing.T) {
	t.Parallel()
	c := &fakeService{get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return aVolume(), nil }}
	_, out, errs := c.gabion(t, "volume", "move", "db", "--to", "n2", "-o", "json")
	var v view.Details
	if err := json.Unmarshal([]byte(out), &v); err != nil || v.Name != "db" || v.Primary == nil || v.Primary.Node != "n2" {
		t.Errorf("%v\n%s%s", err, out, errs)
	}
}

func TestDisksByNodeAndPath(t *testing.T) {
	t.Parallel()
	c := &fakeService{disks: []*metapb.Disk{{Id: "1", Node: "n2", Path: "/a"}, {Id: "2", Node: "n1", Path: "/b"}, {Id: "3", Node: "n1", Path: "/a"}}}
	_, out, errs := c.gabion(t, "disk", "list", "-o", "json")
	var list []struct{ ID string }
	if err := json.Unmarshal([]byte(out), &list); err != nil || len(list) != 3 || list[0].ID+list[1].ID+list[2].ID != "321" {
		t.Errorf("%v\n%s%s", err, out, errs)
	}
}

// The first URI names the primary, and the others name reachable servers.
func TestAttachNamesSeveralServers(t *testing.T) {
	t.Parallel()
	c := &fakeService{
		get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return aVolume(), nil },
		attach: func(*metapb.AttachRequest) (*metapb.AttachResponse, error) {
			return &metapb.AttachResponse{Volume: aVolume().Volume, Attachment: &metapb.Attachment{Token: []byte("t")}, Endpoints: []*metapb.Endpoint{
				{NbdAddress: "a:1"}, {NbdAddress: "b:1", Unreachable: true}, {NbdAddress: "c:1"}, {NbdAddress: "d:1"}, {NbdAddress: "e:1"},
			}}, nil
		},
	}
	code, out, errs := c.gabion(t, "attach", "db")
	var hosts []string
	for line := range strings.FieldsSeq(out) {
		hosts = append(hosts, strings.Split(line, "/")[2])
	}
	if code != 0 || strings.Join(hosts, " ") != "a:1 c:1 d:1" {
		t.Errorf("%d %s%s", code, out, errs)
	}
}

func TestAttachWithoutServer(t *testing.T) {
	t.Parallel()
	c := &fakeService{
		get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return aVolume(), nil },
		attach: func(*metapb.AttachRequest) (*metapb.AttachResponse, error) {
			return &metapb.AttachResponse{Volume: aVolume().Volume}, nil
		},
	}
	if code, _, errs := c.gabion(t, "attach", "db"); code != 1 || !strings.Contains(errs, "no server can serve volume db now") {
		t.Errorf("exit %d %s", code, errs)
	}
}

func TestDetachNamesTheHolder(t *testing.T) {
	t.Parallel()
	var detached *metapb.DetachRequest
	c := &fakeService{
		get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return aVolume("n1"), nil },
		detach: func(r *metapb.DetachRequest) (*metapb.DetachResponse, error) {
			detached = r
			return &metapb.DetachResponse{}, nil
		},
	}
	if code, _, errs := c.gabion(t, "detach", "db", "--node", "n2"); code != 1 || !strings.Contains(errs, "attached to n1, not to n2: add --node n1") {
		t.Errorf("exit %d %s", code, errs)
	}
	if detached != nil {
		t.Error("the service was asked all the same")
	}
	code, out, errs := c.gabion(t, "detach", "db", "--node", "n1")
	if code != 0 || out != "volume db (10GiB) is detached from n1\n" {
		t.Errorf("exit %d %s%s", code, out, errs)
	}
	if detached.GetVolume().GetId() != id1 || detached.GetAttachmentId() != "att-n1" { // H74: by id, since a name can be reused
		t.Errorf("detached %v", detached)
	}
}

// After losing its server, --follow resumes at the same position and repeats no event.
func TestEventsResume(t *testing.T) {
	t.Parallel()
	event := func(index uint64, ordinal uint32) *metapb.Event {
		return &metapb.Event{Index: index, Ordinal: ordinal, Type: "T", Message: fmt.Sprintf("%d.%d", index, ordinal)}
	}
	streams := [][]*metapb.Event{
		{event(1, 0)},
		{event(1, 0), event(1, 1), event(7, 0)},
		{event(7, 0), event(7, 1)},
	}
	var asked []string
	c := &fakeService{watch: func(r *metapb.WatchRequest, s grpc.ServerStreamingServer[metapb.Event]) error {
		if !r.GetFollow() {
			return nil // there is no history yet
		}
		asked = append(asked, fmt.Sprintf("%d %v", r.GetAfterIndex(), r.GetHistory()))
		if len(streams) == 0 {
			return fmt.Errorf("%w: enough", metapb.ErrIndexGone)
		}
		for _, e := range streams[0] {
			_ = s.Send(e)
		}
		streams = streams[1:]
		return fmt.Errorf("%w: leader gone", block.ErrUnavailable)
	}}
	code, out, errs := c.gabion(t, "events", "--follow", "-o", "json")
	if code != 1 || !strings.Contains(errs, "enough") {
		t.Errorf("exit %d %s", code, errs)
	}
	var messages []string
	for line := range strings.Lines(out) {
		var e view.Event
		if err := json.Unmarshal([]byte(line), &e); err != nil {
			t.Fatalf("%v: %s", err, line)
		}
		messages = append(messages, e.Message)
	}
	if got := strings.Join(messages, " "); got != "1.0 1.1 7.0 7.1" {
		t.Errorf("shown: %s", got)
	}
	// Several events can share an index, so a broken stream resumes before the last index seen.
	if got := strings.Join(asked, ", "); got != "0 true, 0 true, 6 false, 6 false" {
		t.Errorf("asked for: %s", got)
	}
}

// Each row has the index that --after takes, and what the event is about.
func TestEventsAsTable(t *testing.T) {
	t.Parallel()
	c := &fakeService{watch: func(_ *metapb.WatchRequest, s grpc.ServerStreamingServer[metapb.Event]) error {
		for _, e := range []*metapb.Event{
			{Index: 7, Type: "NodeRegistered", Node: "n1", Message: "node started"},
			{Index: 8, Type: "MemberJoined", VolumeId: id1, VolumeName: "a longer name", Node: "n1", DiskId: "d1", Message: "the replica is in sync"},
			{Index: 9, Type: "VolumeDeleted", VolumeId: id1, Message: "it is gone"},
		} {
			_ = s.Send(e)
		}
		return nil
	}}
	_, out, errs := c.gabion(t, "events")
	want := []string{
		"INDEX TIME TYPE VOLUME NODE MESSAGE",
		"7 NodeRegistered - n1 node started",
		`8 MemberJoined "a longer name" n1 the replica is in sync; disk d1`,
		"9 VolumeDeleted " + id1 + " - it is gone",
	}
	lines := strings.Split(strings.TrimSpace(out), "\n")
	for i, line := range lines {
		cells := strings.Fields(line)
		if i > 0 && len(cells) > 3 {
			cells = append(cells[:1], cells[3:]...) // date and time
		}
		if got := strings.Join(cells, " "); i >= len(want) || got != want[i] {
			t.Errorf("line %d: %s", i, got)
		}
	}
	if len(lines) != len(want) || strings.Index(lines[1], "n1") != strings.Index(lines[0], "NODE") {
		t.Errorf("%s%s", out, errs)
	}
}

func TestServerNotThere(t *testing.T) {
	t.Parallel()
	var out, errs bytes.Buffer
	code := run(t.Context(), &app.App{Out: &out, Err: &errs}, []string{"--server", "127.0.0.1:1,127.0.0.1:2", "volume", "list"})
	if says := "no metadata server listens at 127.0.0.1:1, 127.0.0.1:2: start `gabion server`"; code != 1 || !strings.Contains(errs.String(), says) {
		t.Errorf("exit %d, %s", code, errs.String())
	}
}

// run executes a command line with a prepared App.
func run(ctx context.Context, a *app.App, args []string) int {
	return execute(ctx, a, rootCommand(a), args)
}
