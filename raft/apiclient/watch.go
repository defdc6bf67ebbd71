package apiclient

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// watchPause prevents a busy loop when streams fail immediately.
const watchPause = 250 * time.Millisecond

// Watch calls handle with every event after an index, in order and exactly once. It resumes broken
// streams until ctx ends or handle returns an error. metapb.ErrIndexGone means that events were
// discarded, and the caller must read the current state again.
func Watch(ctx context.Context, c metapb.MetadataClient, after uint64, handle func(*metapb.Event) error) error {
	w := watcher{client: c, after: after, handle: handle}
	for {
		err := w.stream(ctx, true)
		if w.handlerErr != nil {
			return w.handlerErr
		}
		if ctx.Err() != nil || !Transient(err) && !errors.Is(err, metapb.ErrSlowWatcher) {
			return err
		}
		wait.Sleep(ctx, watchPause)
	}
}

// watcher keeps the position of a watch across streams.
type watcher struct {
	client     metapb.MetadataClient
	after      uint64
	handle     func(*metapb.Event) error
	last       *metapb.Event // handled last
	handlerErr error
}

// stream handles the events of one stream. With follow, it always returns an error.
func (w *watcher) stream(ctx context.Context, follow bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	after := w.after
	if w.last != nil { // events can share an index, so request the last index again
		after = w.last.GetIndex() - 1
	}
	stream, err := w.client.Watch(ctx, &metapb.WatchRequest{AfterIndex: after, History: after == 0, Follow: follow})
	if err != nil {
		return err
	}
	for {
		e, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			if follow {
				return fmt.Errorf("%w: the server ended the stream", block.ErrUnavailable)
			}
			return nil
		}
		if err != nil {
			return err
		}
		if l := w.last; l != nil && (e.GetIndex() < l.GetIndex() || e.GetIndex() == l.GetIndex() && e.GetOrdinal() <= l.GetOrdinal()) {
			continue
		}
		if w.handlerErr = w.handle(e); w.handlerErr != nil {
			return w.handlerErr
		}
		w.last = e
	}
}

// PastEvents calls handle with every retained event after an index, and does not wait for more.
func PastEvents(ctx context.Context, c metapb.MetadataClient, after uint64, handle func(*metapb.Event) error) error {
	w := watcher{client: c, after: after, handle: handle}
	return w.stream(ctx, false)
}
