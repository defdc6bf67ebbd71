package web

import (
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const (
	plotWindow = 5 * time.Minute
	maxBusiest = 6
)

type trafficView struct {
	Samples []sampleView `json:"samples"` // oldest first; never empty
	Busiest []busyView   `json:"busiest"`
	Silent  []string     `json:"silent"` // servers whose volumes are missing from the newest sample
}

type sampleView struct {
	Time    int64     `json:"time"` // Unix milliseconds
	Reads   ratesView `json:"reads"`
	Writes  ratesView `json:"writes"`
	Flushes ratesView `json:"flushes"`
}

type ratesView struct {
	IOPS       float64 `json:"iops"`
	Throughput float64 `json:"throughput"` // bytes per second
	Latency    float64 `json:"latency"`    // the mean, in seconds
}

type busyView struct {
	ID     string    `json:"id"`
	Name   string    `json:"name"`
	Claim  string    `json:"claim,omitempty"`
	Reads  ratesView `json:"reads"`
	Writes ratesView `json:"writes"`
}

func (s *site) serveTraffic(r *http.Request) (reading[trafficView], error) {
	if id := r.URL.Query().Get("volume"); id != "" {
		return s.volumeTraffic.get(id)
	}
	return s.traffic.get(), nil
}

// trafficReader samples one volume, or the cluster if volumeID is empty.
func (s *site) trafficReader(volumeID string) reader[trafficView] {
	var samples []sampleView
	claims := apiclient.Claims{API: s.Cluster}
	return func(ctx context.Context) (trafficView, error) {
		r, err := s.Cluster.GetTraffic(ctx, &metapb.GetTrafficRequest{MaxVolumes: maxBusiest, VolumeId: volumeID})
		if err != nil {
			return trafficView{}, err
		}
		traffic := r.GetTotal()
		if volumeID != "" {
			traffic = nil // an idle volume is not listed
			for _, v := range r.GetVolumes() {
				traffic = v.GetTraffic()
			}
		}
		now := time.Now().UnixMilli()
		samples = slices.DeleteFunc(samples, func(s sampleView) bool { return s.Time < now-plotWindow.Milliseconds() || s.Time > now })
		samples = append(samples, sampleView{now, viewRates(traffic.GetReads()), viewRates(traffic.GetWrites()), viewRates(traffic.GetFlushes())})
		busiest := view.All(viewBusy, r.GetVolumes())
		for i := 0; i < len(busiest) && volumeID == ""; i++ {
			busiest[i].Claim = claims.Of(ctx, busiest[i].ID)
		}
		return trafficView{slices.Clone(samples), busiest, append([]string{}, r.GetSilentNodes()...)}, nil
	}
}

func viewRates(r *metapb.Rates) ratesView {
	return ratesView{r.GetRequests(), r.GetBytes(), r.GetLatency()}
}

func viewBusy(v *metapb.VolumeTraffic) busyView {
	return busyView{ID: v.GetVolumeId(), Name: v.GetVolumeName(), Reads: viewRates(v.GetTraffic().GetReads()), Writes: viewRates(v.GetTraffic().GetWrites())}
}
