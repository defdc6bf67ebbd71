package plugin

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

type flushReports struct {
	metapb.MetadataClient
	got chan string
}

func (f flushReports) ReportFlush(_ context.Context, in *metapb.ReportFlushRequest, _ ...grpc.CallOption) (*metapb.ReportFlushResponse, error) {
	text := fmt.Sprint(in.Index, " received")
	if in.Outcome != nil {
		text = fmt.Sprint(in.Index, " done ", in.Outcome.Problem)
	}
	f.got <- text
	return nil, nil
}

// A flush that began before a request does not answer it, and a hung one delays no receipt.
func TestRequestsDuringAFlushShareTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api, results := flushReports{got: make(chan string, 10)}, make(chan error)
		f := &flusher{
			api: api, log: slog.New(slog.DiscardHandler), newest: map[block.VolumeID]uint64{},
			flush: func(context.Context, block.VolumeID) error { return <-results },
		}
		expect := func(want ...string) {
			t.Helper()
			synctest.Wait()
			var got []string
			for len(api.got) > 0 {
				got = append(got, <-api.got)
			}
			if slices.Sort(got); !slices.Equal(got, want) {
				t.Fatalf("the reports are %q, want %q", got, want)
			}
		}
		for index := range uint64(3) {
			f.request(t.Context(), block.VolumeID{}, index+1)
		}
		expect("1 received", "2 received", "3 received")
		results <- nil
		expect("1 done ")
		results <- block.ErrIO
		expect("3 done " + block.ErrIO.Error())
	})
}
