package backup

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// targetServer defines the targets "offsite" and "both", and cannot answer for names with "down".
type targetServer struct {
	metapb.UnimplementedMetadataServer
}

func (targetServer) RunBackupJob(job *metapb.BackupJob, stream grpc.ServerStreamingServer[metapb.BackupJobUpdate]) error {
	switch name := job.GetTarget(); {
	case name == "offsite" || name == "both":
		return stream.Send(&metapb.BackupJobUpdate{Started: &metapb.BackupJobUpdate_Started{Location: "s3://bucket/" + name}})
	case name == "refused":
		return metapb.ToStatus(block.ErrPermission)
	case strings.Contains(name, "down"):
		return metapb.ToStatus(block.ErrUnavailable)
	}
	return metapb.ToStatus(block.ErrNotFound)
}

func TestWhatATargetMeans(t *testing.T) {
	l, server := loopback.Listen(t), grpc.NewServer()
	metapb.RegisterMetadataServer(server, targetServer{})
	go func() { _ = server.Serve(l) }()
	defer server.Stop()
	dir := t.TempDir()
	t.Chdir(dir)
	t.Setenv("XDG_CONFIG_HOME", dir)
	for _, name := range []string{"both", "default", "old", "old-down", "old:share"} {
		testkit.Must(backup.OpenOrCreate(t.Context(), backup.Target{URL: name, Init: true}))
	}
	testkit.Check(t, os.Mkdir("empty", 0o700))
	for _, c := range []struct {
		backup.Target
		needsCluster bool
		want         string // in the location, the notices or the error
	}{
		{backup.Target{}, false, "say where the backups are"},
		{backup.Target{URL: "offsite"}, false, "uses s3://bucket/offsite"},
		{backup.Target{URL: "offsite", KeyFile: "key"}, false, "has its settings on the servers"},
		{backup.Target{URL: "offsite", Init: true}, true, "has its settings on the servers"},
		{backup.Target{URL: "both"}, false, "--target cluster://both for the former, or --target ./both"},
		{backup.Target{URL: "cluster://both"}, false, "uses s3://bucket/both"},
		{backup.Target{URL: "./both"}, false, "uses " + dir + "/both"},
		{backup.Target{URL: "cluster://old"}, false, "not found"},
		{backup.Target{URL: "old"}, false, "uses " + dir + "/old"},
		{backup.Target{URL: "empty"}, true, "uses " + dir + "/empty"},
		{backup.Target{URL: "empty/new"}, true, "uses " + dir + "/empty/new"},
		{backup.Target{URL: "new", Init: true}, true, "uses " + dir + "/new"},
		{backup.Target{URL: "new"}, true, "not found; for a directory, write --target ./new"},
		{backup.Target{URL: "old-down"}, false, "using the directory ./old-down"},
		{backup.Target{URL: "old-down"}, true, "cannot ask the cluster"},
		{backup.Target{URL: "down", Init: true}, false, "cannot ask the cluster"},
		{backup.Target{URL: "nas:backups", Init: true}, true, "another machine"},
		{backup.Target{URL: "old:share"}, false, "uses " + dir + "/old:share"},
		{backup.Target{URL: "~/backups", Init: true}, true, "not expanded"},
		{backup.Target{URL: "Offsite"}, true, "lower case"},
		{backup.Target{URL: "offsite/"}, true, "no slash"},
	} {
		var said strings.Builder
		a := &app.App{Err: &said, Servers: l.Addr().String(), Timeout: time.Minute}
		p := &place{TargetFlags: &app.TargetFlags{Target: c.Target}, app: a, meter: new(meter), needsCluster: c.needsCluster}
		if err := p.resolve(t.Context()); err != nil {
			fmt.Fprint(&said, err)
		} else {
			fmt.Fprint(&said, "uses ", p.location)
		}
		if !strings.Contains(said.String(), c.want) {
			t.Errorf("%s: got %q, want %q", c.URL, said.String(), c.want)
		}
	}
}

func TestNoChangeInAGuessedDirectory(t *testing.T) {
	l, server := loopback.Listen(t), grpc.NewServer()
	metapb.RegisterMetadataServer(server, targetServer{})
	go func() { _ = server.Serve(l) }()
	defer server.Stop()
	dir := t.TempDir()
	t.Chdir(dir)
	t.Setenv("XDG_CONFIG_HOME", dir)
	resolve := func(name string, needsCluster bool) error {
		a := &app.App{Err: new(strings.Builder), Servers: l.Addr().String(), Timeout: time.Minute}
		p := &place{TargetFlags: &app.TargetFlags{Target: backup.Target{URL: name}}, app: a, meter: new(meter), needsCluster: needsCluster, changes: true}
		return p.resolve(t.Context())
	}
	for _, name := range []string{"refused", "down"} {
		testkit.Must(backup.OpenOrCreate(t.Context(), backup.Target{URL: name, Init: true}))
		if create, remove := resolve(name, true), resolve(name, false); create == nil || remove == nil {
			t.Errorf("%s: create: %v; delete: %v", name, create, remove)
		}
	}
	server.Stop()
	if err := resolve("down", false); err != nil {
		t.Errorf("a deletion without a cluster: %v", err)
	}
}
