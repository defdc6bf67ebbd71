package plugin

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// observeCalls returns a driver.Config.Observe that counts and times CSI calls. The CSI and gRPC
// specifications bound the label values.
func observeCalls(r prometheus.Registerer) func(string, codes.Code, time.Duration) {
	total := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "gabion_csi_calls_total", Help: "Completed CSI calls."}, []string{"method", "code"})
	seconds := prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Name: "gabion_csi_call_seconds", Help: "Duration of CSI calls.", Buckets: []float64{.005, .02, .1, .5, 2, 10, 60},
	}, []string{"method"})
	r.MustRegister(total, seconds)
	return func(method string, code codes.Code, took time.Duration) {
		total.WithLabelValues(method, code.String()).Inc()
		seconds.WithLabelValues(method).Observe(took.Seconds())
	}
}

// metrics reports the health of the devices.
func (d *Devices) metrics(m process.Scrape) {
	list, err := d.Manager.Devices()
	if err != nil {
		return
	}
	for _, x := range list {
		m.Gauge("device_health", "Device state. 0: connected; 1: requests wait for a server; 2: permanently refused; 3: disconnected but still held open.", "volume_id", "device").Set(float64(x.Condition.Health-kernel.Connected), x.Volume.String(), x.Path)
	}
}
