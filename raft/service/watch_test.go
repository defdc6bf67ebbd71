package service

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// collect reads a stream that does not follow.
func (w *world) collect(in *metapb.WatchRequest) ([]*metapb.Event, error) {
	w.t.Helper()
	stream, err := w.Watch(w.t.Context(), in)
	if err != nil {
		return nil, err
	}
	var list []*metapb.Event
	for {
		e, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return list, nil
		}
		if err != nil {
			return list, err
		}
		list = append(list, e)
	}
}

func types(events []*metapb.Event) (list []string) {
	for _, e := range events {
		list = append(list, e.Type)
	}
	return list
}

func TestWatch(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	w.create("a", gib)
	all, err := w.collect(&metapb.WatchRequest{History: true})
	want := []string{metadata.NodeRegistered, metadata.DiskOnline, metadata.VolumeCreated}
	if err != nil || !slices.Equal(types(all), want) {
		t.Errorf("%v, %v", types(all), err)
	}
	if none, err := w.collect(&metapb.WatchRequest{}); err != nil || len(none) != 0 {
		t.Errorf("%v, %v", none, err)
	}
	if rest, err := w.collect(&metapb.WatchRequest{AfterIndex: all[1].Index}); err != nil || !slices.Equal(types(rest), want[2:]) {
		t.Errorf("%v, %v", types(rest), err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	stream, err := w.Watch(ctx, &metapb.WatchRequest{AfterIndex: all[2].Index, Follow: true})
	testkit.Check(t, err)
	for i := range 50 {
		w.create(fmt.Sprint("b", i), 4096)
	}
	last := all[2].Index
	for i := range 50 {
		e, err := stream.Recv()
		if err != nil || e.VolumeName != fmt.Sprint("b", i) || e.Index <= last {
			t.Fatalf("%v, %v", e, err)
		}
		last = e.Index
	}
	cancel()
	if _, err := stream.Recv(); !errors.Is(err, context.Canceled) {
		t.Errorf("cancelled: %v", err)
	}
}

// The index that a restart or a snapshot leaves is the same history.
func TestH77WatchResumesAcrossARestart(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	for i := range 10 {
		w.create(fmt.Sprint("v", i), 4096)
	}
	before, err := w.collect(&metapb.WatchRequest{History: true})
	testkit.Check(t, err)
	testkit.Check(t, w.node.Snapshot(t.Context()))
	w.create("after", 4096)
	w.restart()
	w.create("last", 4096) // a server answers this when it has caught up
	rest, err := w.collect(&metapb.WatchRequest{AfterIndex: before[4].Index})
	want := append(types(before[5:]), metadata.VolumeCreated, metadata.VolumeCreated)
	if err != nil || !slices.Equal(types(rest), want) || rest[len(rest)-1].VolumeName != "last" {
		t.Errorf("%v, %v", types(rest), err)
	}
}

// H77: an index that is not kept any more, and a watcher that falls behind,
// are told; no event is missed silently.
func TestH77WatcherFallsBehind(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	first := w.create("v", gib)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	// By default, gRPC may grow the stream's window until it holds all events.
	conn := testkit.Must(grpc.NewClient(w.listen.Addr().String(), append(client.DialOptions(), grpc.WithStaticStreamWindowSize(64<<10))...))
	defer conn.Close()
	slow, err := metapb.NewMetadataClient(conn).Watch(ctx, &metapb.WatchRequest{History: true, Follow: true})
	testkit.Check(t, err)
	for range 3 {
		if _, err := slow.Recv(); err != nil {
			t.Fatal(err)
		}
	}
	// Long messages fill the stream's window, which blocks the server's sends. The server may have
	// read all kept events just before that.
	const sent = 2*metadata.EventsKept + 300
	text := strings.Repeat("x", 1000)
	var wait sync.WaitGroup
	for part := range 20 {
		wait.Go(func() {
			for i := part; i < sent; i += 20 {
				_, err := w.ReportEvent(t.Context(), &metapb.ReportEventRequest{Event: &metapb.Event{
					Type: "T", VolumeId: first.Id, DiskId: block.UUID{byte(i), byte(i >> 8), 1}.String(), Message: text,
				}})
				if err != nil {
					t.Error(err)
				}
			}
		})
	}
	wait.Wait()
	if _, err := w.collect(&metapb.WatchRequest{AfterIndex: 1}); !errors.Is(err, metapb.ErrIndexGone) || code(err) != codes.OutOfRange {
		t.Errorf("index gone: %v", err)
	}
	if all, err := w.collect(&metapb.WatchRequest{History: true}); err != nil || len(all) != metadata.EventsKept {
		t.Errorf("history: %d, %v", len(all), err)
	}
	var last uint64
	got := 3
	for {
		e, err := slow.Recv()
		if err != nil {
			if err := metapb.FromStatus(err); !errors.Is(err, metapb.ErrSlowWatcher) || code(err) != codes.Aborted {
				t.Errorf("slow watcher: %v after %d events", err, got)
			}
			break
		}
		if e.Index <= last {
			t.Fatalf("index %d after %d", e.Index, last)
		}
		last = e.Index
		if got++; got == 3+sent {
			t.Fatal("the slow watcher got all events")
		}
	}
}

// B162: events are rate-limited separately for each subject.
func TestB162EventsAreLimited(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	v := w.create("v", gib)
	u := w.create("u", gib)
	entries, began := w.index(), time.Now()
	for range 100 {
		for _, id := range []string{v.Id, u.Id} {
			_, err := w.ReportEvent(t.Context(), &metapb.ReportEventRequest{Event: &metapb.Event{Type: "VolumeWaitsForSpace", VolumeId: id, Node: "n1", Message: "m"}})
			testkit.Check(t, err)
		}
	}
	refills := uint64(time.Since(began) / eventEvery)
	if n := w.index() - entries; n < 2*eventBurst || n > 2*(eventBurst+refills) {
		t.Errorf("%d entries", n)
	}
	if _, err := w.ReportEvent(t.Context(), &metapb.ReportEventRequest{}); code(err) != codes.InvalidArgument {
		t.Errorf("no event: %v", err)
	}
}

func TestStatus(t *testing.T) {
	t.Parallel()
	w := newWorld(t, func(c *Config) { c.DefaultReplicas = 3 })
	status := func() (*metapb.GetStatusResponse, string) {
		t.Helper()
		s, err := w.GetStatus(t.Context(), &metapb.GetStatusRequest{})
		testkit.Check(t, err)
		var lines []string
		for _, c := range s.Conditions {
			lines = append(lines, c.Object+": "+c.Problem+" "+c.Remedy)
		}
		return s, strings.Join(lines, "\n")
	}
	wants := func(parts ...string) {
		t.Helper()
		_, text := status()
		for _, p := range parts {
			if !strings.Contains(text, p) {
				t.Errorf("%q is not in:\n%s", p, text)
			}
		}
	}
	if _, err := w.ListVolumes(t.Context(), &metapb.ListVolumesRequest{}); err != nil {
		t.Fatal(err)
	}
	wants("No disk is registered")
	d := disk(1, 100*gib)
	w.register("n1", d)
	wants("3 replicas by default, but only 1 node has disks", "--replicas 1")
	_, err := w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "v", Size: gib, Policy: &metapb.Policy{Replicas: 1}})
	testkit.Check(t, err)
	report := func(wrong ...*metapb.Condition) {
		t.Helper()
		if _, err := w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Disks: []*metapb.Disk{d}, Conditions: w.withVolumeIDs(wrong)}); err != nil {
			t.Fatal(err)
		}
	}
	// A node's condition lasts while the node reports it, however often it changes, and needs no
	// log entry.
	entries := w.index()
	for range 3 * eventBurst {
		report(condition(metapb.Condition_ERROR, "volume v", "Writes wait for space.", "Add disks."))
		wants("volume v: Writes wait for space. Add disks.")
		report()
		if _, text := status(); strings.Contains(text, "volume v") {
			t.Fatalf("still there:\n%s", text)
		}
	}
	if n := w.index() - entries; n != 0 {
		t.Errorf("%d entries", n)
	}
	report(condition(metapb.Condition_ERROR, "volume v", "Writes wait for space.", "Add disks."))
	d.State, d.Problem = metapb.Disk_FAILED, "fsync: input/output error"
	if _, err := w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Disks: []*metapb.Disk{d}}); err != nil {
		t.Fatal(err)
	}
	wants("Disk n1:/disk1 (d0010000) failed: fsync: input/output error.")
	d.State = metapb.Disk_FULL
	if _, err := w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Disks: []*metapb.Disk{d}}); err != nil {
		t.Fatal(err)
	}
	wants("is full")
	w.clock.pass(time.Minute)
	wants("node n1: The node is down: it has sent no heartbeat for 1m0s.")
	s, text := status()
	if strings.Contains(text, "volume v") {
		t.Errorf("what a node said that is down now:\n%s", text)
	}
	if s.ClusterId != clusterID.String() || s.Leader != "n1" || s.Term == 0 || s.Volumes != 1 || s.Nodes != 1 || s.NodesUp != 0 || s.Disks != 1 || s.DisksOnline != 0 || s.Capacity != 100*gib ||
		s.Provisioned != gib || s.FeatureLevel != metadata.Level || !slices.Equal(s.Voters, []string{"n1"}) {
		t.Errorf("%v", s)
	}
}

// A server that is cut off gets no events, so its watchers must not wait for them.
func TestWatchEndsWithoutALeader(t *testing.T) {
	t.Parallel()
	n1, n2, n3, end := threeVoters(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	stream, err := n3.Watch(ctx, &metapb.WatchRequest{History: true, Follow: true})
	end()
	n1.stop(t)
	n2.stop(t)
	for err == nil {
		_, err = stream.Recv()
	}
	if !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), "no leader") {
		t.Errorf("the watch ended with %v", err)
	}
}
