package volume

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// `volume show` describes each replica.
func TestShowMembers(t *testing.T) {
	r := &metapb.GetVolumeResponse{
		Replicas: []*metapb.Replica{{DiskId: "d1", State: metapb.Replica_IN}, {DiskId: "d2", State: metapb.Replica_OUT}, {DiskId: "d3", State: metapb.Replica_IN}},
		Places:   []*metapb.Place{{Node: "n1", Rack: "r1", Used: 3 << 20}, {Node: "n2", Rack: "r2", Used: 1 << 20, Exclusive: new(int64)}, {}},
		Move:     &metapb.Move{FromDisk: "d2", ToDisk: "d4", ExtentGroups: []uint32{0, 1}, Reason: metapb.Move_REBUILD},
	}
	var out strings.Builder
	a := app.App{Out: &out}
	if err := a.Print(view.DetailsOf(r), func(t *app.Table) {
		showVolume(t, r.GetVolume(), view.DetailsOf(r), func(id string) string { return id })
	}); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"d1: in sync, rack r1, 3MiB used\n", "d2: marked out, rack r2, 1MiB used, 0B exclusive\n", "d3: in sync\n",
		" 4MiB used\n", // no exclusive total while a replica is not measured
		"rebuild: from d2 to d4, 2 extent groups left\n",
	} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("%q is not in:\n%s", want, out.String())
		}
	}
}

// Every value in the policy table can be given as a flag, and is shown as text and in JSON.
func TestPolicyFlagsAndViewsFollowTheTable(t *testing.T) {
	for _, p := range metapb.PolicyParameters() {
		if p.Flag == "" {
			continue
		}
		if p.Values == nil {
			p.Values = []string{map[string]string{
				"type": "nvme", "iops": "3000", "throughput": "7654321B/s",
				"snapshot-schedule": "6h", "snapshot-keep": "3", "backup-schedule": "30 2 * * *", "backup-keep": "30", "backup-target": "offsite", "schedule-group": "shop",
				"backup-keep-daily": "7", "backup-keep-weekly": "4", "backup-keep-monthly": "12",
			}[p.Flag]}
		}
		for _, value := range p.Values {
			if value == p.Unset {
				continue
			}
			f := pflag.NewFlagSet("create", pflag.ContinueOnError)
			flags := app.AddPolicyFlags(f)
			testkit.Check(t, f.Parse([]string{"--" + p.Flag + "=" + value}))
			policy, err := flags.Policy()
			if got := describePolicy(policy); err != nil || got != p.Name+" "+value {
				t.Errorf("--%s %s is shown as %q, %v", p.Flag, value, got, err)
			}
			v, err := json.Marshal(view.VolumeOf(&metapb.Volume{Policy: policy}))
			want := strings.ReplaceAll(p.Flag, "-", "_") + ":" + strings.TrimSuffix(value, "B/s")
			if err != nil || !strings.Contains(strings.ReplaceAll(string(v), `"`, ""), want) {
				t.Errorf("volumeView lacks %s: %s, %v", want, v, err)
			}
		}
	}
}

// scrubbingServer scrubs one of four GiB every minute. It has no call that could cancel that.
type scrubbingServer struct {
	metapb.MetadataClient
	began            time.Time
	outage, replaced bool
	conditions       []*metapb.Condition
}

func (s scrubbingServer) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	done := int64(time.Since(s.began)/time.Minute) << 30
	scrub := &metapb.Scrub{Id: 2, Offset: done, BytesDone: done, BytesTotal: 4 << 30}
	state := &metapb.VolumeIntegrity{Running: scrub, Last: &metapb.Scrub{Id: 1}}
	switch {
	case s.outage && done == 1<<30:
		return nil, block.ErrUnavailable
	case s.replaced:
		scrub.Id++
	case done == scrub.GetBytesTotal():
		state.Running, state.Last = nil, scrub
	}
	return &metapb.GetVolumeResponse{Volume: &metapb.Volume{Integrity: state}, Conditions: s.conditions}, nil
}

func TestWaitingForAScrub(t *testing.T) {
	for _, c := range []struct {
		server   scrubbingServer
		terminal bool
		limit    time.Duration
		want     string
	}{
		{scrubbingServer{}, true, time.Hour, "██████░░░░░░  75%  3GiB of 4GiB\r\x1b[K<nil>"},
		{scrubbingServer{}, false, time.Hour, "scrubbing: 2GiB of 4GiB\nscrubbing: 3GiB of 4GiB\n<nil>"},
		{scrubbingServer{outage: true}, false, time.Hour, "waiting: The metadata service does not answer.\nscrubbing: 2GiB"},
		{scrubbingServer{conditions: []*metapb.Condition{{Problem: "P.", Remedy: "R."}}}, false, time.Hour, "0B of 4GiB\nwaiting: P. R.\nscrubbing: 1GiB"},
		{scrubbingServer{replaced: true}, false, time.Hour, "was cancelled"},
		{scrubbingServer{}, false, time.Second, "the scrub continues in the background"},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), c.limit)
			defer cancel()
			var out strings.Builder
			c.server.began = time.Now()
			w := scrubWatch{scrub: &metapb.Scrub{Id: 2}, display: progress.Display{Out: &out, Terminal: c.terminal}}
			fmt.Fprint(&out, w.run(ctx, c.server))
			if !strings.Contains(out.String(), c.want) {
				t.Errorf("%q lacks %q", out.String(), c.want)
			}
		})
	}
}
