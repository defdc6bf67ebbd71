package monitor

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestTopTable(t *testing.T) {
	db := &metapb.Traffic{
		Reads:   &metapb.Rates{Requests: 12400, Bytes: 12400 * 4096, Latency: 0.00021},
		Writes:  &metapb.Rates{Requests: 0.5, Bytes: 2048, Latency: 0.031},
		Flushes: &metapb.Rates{Requests: 0.5, Latency: 2.5},
	}
	v := viewTraffic(&metapb.GetTrafficResponse{
		Total:       &metapb.Traffic{Reads: &metapb.Rates{Requests: 1_200_000, Bytes: 5 << 30, Latency: 0.001}},
		Volumes:     []*metapb.VolumeTraffic{{VolumeId: "1", VolumeName: "db", Node: "storage-17", Traffic: db}, {VolumeName: "\x1b[2J\n"}, {VolumeName: "(all volumes)"}},
		SilentNodes: []string{"a", "b", "c", "d", "e", "f", "g"},
	}, time.Now(), func(id string) string { return map[string]string{"1": "shop/orders"}[id] })
	want := "Incomplete: no figures from a, b, c, d, e and 2 more; see `gabion node list`." + `
R-IOPS  W-IOPS    READ/s   WRITE/s   R-LAT   W-LAT   F-LAT  PRIMARY     VOLUME
  1.2M       0      5GiB        0B  1.00ms       -       -  -           (all volumes)
 12400     0.5   48.4MiB      2KiB  0.21ms    31ms    2.5s  storage-17  shop/orders (db)
     0       0        0B        0B       -       -       -  -           "\x1b[2J\n"
     0       0        0B        0B       -       -       -  -           "(all volumes)"`
	if got := strings.Join(v.lines(), "\n"); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
}

// scriptedTraffic answers GetTraffic with each error in turn, and then interrupts the command.
type scriptedTraffic struct {
	metapb.MetadataClient
	errs      []error
	interrupt func()
}

func (s *scriptedTraffic) GetTraffic(ctx context.Context, _ *metapb.GetTrafficRequest, _ ...grpc.CallOption) (*metapb.GetTrafficResponse, error) {
	if len(s.errs) == 0 {
		s.interrupt()
		return nil, ctx.Err()
	}
	err := s.errs[0]
	s.errs = s.errs[1:]
	return &metapb.GetTrafficResponse{}, err
}

func TestTopDuringAnOutage(t *testing.T) {
	down := fmt.Errorf("%w: no leader", block.ErrUnavailable)
	for name, c := range map[string]struct {
		count           int
		errs            []error
		tables, notices int
		want            error
	}{
		"an endless top reports each outage once": {0, []error{nil, down, down, nil, down, nil}, 3, 2, nil},
		"the first answer must come":              {0, []error{down}, 0, 0, down},
		"--count does not wait for ever":          {3, []error{nil, down}, 1, 0, down},
		"a refusal is final":                      {0, []error{nil, block.ErrPermission}, 1, 0, block.ErrPermission},
	} {
		var out, errs bytes.Buffer
		ctx, interrupt := context.WithCancel(t.Context())
		err := runTop(ctx, &app.App{Out: &out, Err: &errs}, &scriptedTraffic{errs: c.errs, interrupt: interrupt}, topOptions{count: c.count})
		interrupt()
		if !errors.Is(err, c.want) || strings.Count(out.String(), "R-IOPS") != c.tables || strings.Count(errs.String(), "no leader") != c.notices {
			t.Errorf("%s: got %v and\n%s%s", name, err, &out, &errs)
		}
	}
}
