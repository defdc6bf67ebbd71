package web

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// fakeCluster answers the calls that the page may make. Any other call panics.
type fakeCluster struct {
	metapb.MetadataClient

	status      *metapb.GetStatusResponse
	nodes       []*metapb.Node
	disks       []*metapb.Disk
	volumes     []*metapb.Volume
	deleted     []*metapb.Volume
	policies    []*metapb.BackupPolicyUse
	snapshots   []*metapb.Volume
	health      map[string]*metapb.VolumeHealth // by volume id
	attachments map[string][]*metapb.Attachment // likewise
	replicas    []*metapb.Replica               // of every volume
	places      []*metapb.Place
	rebalance   *metapb.GetRebalanceResponse
	traffic     *metapb.GetTrafficResponse
	events      []*metapb.EventGroup
	backups     map[string][]backup.Backup // by target

	failures map[string]error         // by method
	delay    time.Duration            // of every call
	delays   map[string]time.Duration // further, by method

	mu    sync.Mutex
	calls map[string]int
}

func newFakeCluster() *fakeCluster {
	return &fakeCluster{
		health: map[string]*metapb.VolumeHealth{}, attachments: map[string][]*metapb.Attachment{},
		failures: map[string]error{}, calls: map[string]int{},
	}
}

func volumeID(n int) string { return fmt.Sprintf("%08x-0000-4000-8000-0000000000db", n+1) }

// addVolume adds a healthy volume. Names must be added in order.
func (c *fakeCluster) addVolume(name string) *metapb.Volume {
	v := &metapb.Volume{Id: volumeID(len(c.volumes)), Name: name, Size: 1 << 30, Policy: &metapb.Policy{Replicas: 3}}
	c.volumes = append(c.volumes, v)
	c.health[v.Id] = &metapb.VolumeHealth{VolumeId: v.Id, State: metapb.VolumeHealth_HEALTHY, Primary: "n1", Replicas: 3}
	return v
}

func (c *fakeCluster) call(ctx context.Context, method string) error {
	c.mu.Lock()
	c.calls[method]++
	c.mu.Unlock()
	select {
	case <-time.After(c.delay + c.delays[method]):
		return c.failures[method]
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (c *fakeCluster) GetStatus(ctx context.Context, _ *metapb.GetStatusRequest, _ ...grpc.CallOption) (*metapb.GetStatusResponse, error) {
	return c.status, c.call(ctx, "GetStatus")
}

func (c *fakeCluster) ListNodes(ctx context.Context, _ *metapb.ListNodesRequest, _ ...grpc.CallOption) (*metapb.ListNodesResponse, error) {
	return &metapb.ListNodesResponse{Nodes: c.nodes}, c.call(ctx, "ListNodes")
}

func (c *fakeCluster) ListDisks(ctx context.Context, _ *metapb.ListDisksRequest, _ ...grpc.CallOption) (*metapb.ListDisksResponse, error) {
	return &metapb.ListDisksResponse{Disks: c.disks}, c.call(ctx, "ListDisks")
}

func (c *fakeCluster) GetRebalance(ctx context.Context, _ *metapb.GetRebalanceRequest, _ ...grpc.CallOption) (*metapb.GetRebalanceResponse, error) {
	return c.rebalance, c.call(ctx, "GetRebalance")
}

func (c *fakeCluster) ListEvents(ctx context.Context, _ *metapb.ListEventsRequest, _ ...grpc.CallOption) (*metapb.ListEventsResponse, error) {
	return &metapb.ListEventsResponse{Groups: c.events}, c.call(ctx, "ListEvents")
}

func (c *fakeCluster) ListBackupPolicies(ctx context.Context, _ *metapb.ListBackupPoliciesRequest, _ ...grpc.CallOption) (*metapb.ListBackupPoliciesResponse, error) {
	return &metapb.ListBackupPoliciesResponse{Policies: c.policies}, c.call(ctx, "ListBackupPolicies")
}

func (c *fakeCluster) GetTraffic(ctx context.Context, in *metapb.GetTrafficRequest, _ ...grpc.CallOption) (*metapb.GetTrafficResponse, error) {
	out := &metapb.GetTrafficResponse{Total: c.traffic.GetTotal(), SilentNodes: c.traffic.GetSilentNodes()}
	for _, v := range c.traffic.GetVolumes() {
		if cmp.Or(in.VolumeId, v.VolumeId) == v.VolumeId {
			out.Volumes = append(out.Volumes, v)
		}
	}
	return out, c.call(ctx, "GetTraffic")
}

func (c *fakeCluster) ListVolumes(ctx context.Context, in *metapb.ListVolumesRequest, _ ...grpc.CallOption) (*metapb.ListVolumesResponse, error) {
	all := c.volumes
	if in.Deleted {
		all = c.deleted
	}
	if in.Snapshots {
		all = nil
		for _, s := range c.snapshots {
			if s.Source.VolumeId == in.SourceId || in.SourceId == "" {
				all = append(all, s)
			}
		}
	}
	from, _ := strconv.Atoi(in.StartingToken)
	out := &metapb.ListVolumesResponse{Volumes: head(all[from:], cmp.Or(int(in.MaxEntries), 500))}
	if end := from + len(out.Volumes); end < len(all) {
		out.NextToken = strconv.Itoa(end)
	}
	for _, v := range out.Volumes {
		out.Attachments = append(out.Attachments, c.attachments[v.Id]...)
		if h := c.health[v.Id]; in.Health && h != nil {
			out.Health = append(out.Health, h)
		}
	}
	if in.Health {
		return out, c.call(ctx, "ListVolumes with health")
	}
	return out, c.call(ctx, "ListVolumes")
}

func (c *fakeCluster) GetVolume(ctx context.Context, in *metapb.GetVolumeRequest, _ ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	for _, v := range c.volumes {
		if v.Id == in.Volume.Id {
			return &metapb.GetVolumeResponse{Volume: v, Attachments: c.attachments[v.Id], Replicas: c.replicas, Places: c.places}, c.call(ctx, "GetVolume")
		}
	}
	return nil, fmt.Errorf("%w: volume %s", block.ErrNotFound, in.Volume.Id)
}

func (c *fakeCluster) handler(t *testing.T) http.Handler {
	return guard("", newHandler(t.Context(), Config{Cluster: c}))
}

func request(h http.Handler, method, host, path string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(method, path, nil)
	r.Host = host
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

func get(h http.Handler, path string) *httptest.ResponseRecorder {
	return request(h, http.MethodGet, "127.0.0.1:7490", path)
}

// read returns an endpoint's answer as the browser sees it.
func read[T any](t *testing.T, h http.Handler, path string) (answer reading[T]) {
	t.Helper()
	w := get(h, path)
	if err := json.Unmarshal(w.Body.Bytes(), &answer); err != nil {
		t.Fatalf("%s: status %d, %.200s: %v", path, w.Code, w.Body, err)
	}
	return answer
}

// data is read for an endpoint that must work.
func data[T any](t *testing.T, h http.Handler, path string) T {
	t.Helper()
	answer := read[T](t, h, path)
	if answer.Error != "" || answer.Data == nil {
		t.Fatalf("%s: %+v", path, answer)
	}
	return *answer.Data
}

// endpoints returns the path of every endpoint.
func endpoints(id string) []string {
	return []string{
		"/api/status", "/api/servers", "/api/activity", "/api/traffic", "/api/events", "/api/volumes", "/api/groups", "/api/backups",
		"/api/deleted", "/api/volumes/" + id, "/api/volumes/" + id + "/backups", "/api/traffic?volume=" + id,
	}
}

// serveUntilCleanup serves the page of an empty cluster until the test ends.
func serveUntilCleanup(t *testing.T, l *Listener) {
	served := make(chan error)
	go func() { served <- Serve(t.Context(), l, Config{Cluster: newFakeCluster()}) }()
	t.Cleanup(func() { testkit.Check(t, <-served) })
}
