package driver

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

type deltaStream = csispec.SnapshotMetadata_GetMetadataDeltaServer

// lister is a SnapshotMetadata service that runs a function.
type lister struct {
	Controller
	do func(*csispec.GetMetadataDeltaRequest, deltaStream) error
}

func (l lister) GetMetadataDelta(in *csispec.GetMetadataDeltaRequest, out deltaStream) error {
	return l.do(in, out)
}

func TestStreamsPassTheInterceptors(t *testing.T) {
	const secret = "correct horse battery"
	observed := make(chan string, 2)
	e := serve(t, slog.LevelDebug, Config{
		Observe: func(method string, code codes.Code, _ time.Duration) { observed <- method + " " + code.String() },
		Controller: lister{do: func(in *csispec.GetMetadataDeltaRequest, _ deltaStream) error {
			if len(in.GetSecrets()) > 0 {
				t.Error("the service received the secrets")
			}
			if in.GetTargetSnapshotId() == "panic" {
				panic(secret)
			}
			return fmt.Errorf("%w: %s", block.ErrNotFound, secret)
		}},
	})
	for target, want := range map[string]codes.Code{"absent": codes.NotFound, "panic": codes.Internal} {
		_, err := testkit.Must(csispec.NewSnapshotMetadataClient(e).GetMetadataDelta(t.Context(), &csispec.GetMetadataDeltaRequest{
			TargetSnapshotId: target, Secrets: map[string]string{"key": secret},
		})).Recv()
		if metric := <-observed; status.Code(err) != want || metric != "GetMetadataDelta "+want.String() {
			t.Errorf("%s: %v, counted as %s", target, err, metric)
		}
		if log := e.log.String(); !strings.Contains(log, "snapshot_id="+target) || strings.Contains(fmt.Sprint(log, err), secret) {
			t.Errorf("%s: %v, with the log\n%s", target, err, log)
		}
	}
}

// slowReader takes longer than the timeout to accept each message.
type slowReader struct{ grpc.ServerStream }

func (slowReader) Context() context.Context { return context.Background() }

func (slowReader) Send(*csispec.GetMetadataDeltaResponse) error {
	time.Sleep(2 * defaultTimeout)
	return nil
}

func TestOnlyASilentStreamTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lastSent time.Time
		service := lister{do: func(_ *csispec.GetMetadataDeltaRequest, out deltaStream) error {
			for range 3 {
				time.Sleep(defaultTimeout - time.Second)
				testkit.Check(t, out.Send(nil))
			}
			lastSent = time.Now()
			<-out.Context().Done()
			return out.Context().Err()
		}}
		s := snapshotMetadata{service, &calls{config: Config{Log: slog.New(slog.DiscardHandler)}, repeats: newRepeats()}}
		err := s.GetMetadataDelta(&csispec.GetMetadataDeltaRequest{}, slowReader{})
		if silent := time.Since(lastSent); status.Code(err) != codes.DeadlineExceeded || silent != defaultTimeout {
			t.Errorf("after %v of silence: %v", silent, err)
		}
	})
}
