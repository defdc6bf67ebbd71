package web

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Only a listing of all volumes finds new scrubs. The pause between two grows with their cost.
const (
	scrubSearchPerVolume = 10 * time.Millisecond
	maxScrubSearchPause  = time.Minute
)

// scrubReader reads the running scrubs. Between listings, it follows only those that the page shows.
type scrubReader struct {
	cluster    metapb.MetadataClient
	running    []taskView
	nextSearch time.Time
}

func (r *scrubReader) read(ctx context.Context) ([]taskView, error) {
	update := r.search
	if time.Now().Before(r.nextSearch) {
		update = r.follow
	}
	running, err := update(ctx)
	if err == nil {
		r.running = running
	}
	return running, err
}

func (r *scrubReader) search(ctx context.Context) (running []taskView, err error) {
	var pause time.Duration
	err = apiclient.VolumePages(ctx, r.cluster, &metapb.ListVolumesRequest{MaxEntries: listingPage}, func(page *metapb.ListVolumesResponse) {
		for _, v := range page.GetVolumes() {
			running, pause = appendScrub(running, v), pause+scrubSearchPerVolume
		}
	})
	if err == nil {
		r.nextSearch = time.Now().Add(min(pause, maxScrubSearchPause))
	}
	return running, err
}

func (r *scrubReader) follow(ctx context.Context) (running []taskView, err error) {
	shown := head(r.running, maxTasks)
	for _, task := range shown {
		v, err := r.cluster.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: task.VolumeID}})
		if err != nil && !errors.Is(err, block.ErrNotFound) {
			return nil, err
		}
		running = appendScrub(running, v.GetVolume())
	}
	return slices.Concat(running, r.running[len(shown):]), nil
}

// appendScrub appends the volume's scrub, if one is running.
func appendScrub(tasks []taskView, v *metapb.Volume) []taskView {
	scrub := v.GetIntegrity().GetRunning()
	if scrub == nil {
		return tasks
	}
	return append(tasks, taskView{Kind: "scrub", Name: v.GetName(), VolumeID: v.GetId(), Done: scrub.GetBytesDone(), Total: scrub.GetBytesTotal()})
}
