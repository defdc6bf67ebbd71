package plugin

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// callMetrics counts and times CSI calls.
type callMetrics struct {
	total *prometheus.CounterVec
	took  *prometheus.HistogramVec
}

func newCallMetrics(r prometheus.Registerer) *callMetrics {
	m := &callMetrics{
		total: prometheus.NewCounterVec(prometheus.CounterOpts{Name: "gabion_csi_calls_total", Help: "Completed CSI calls."}, []string{"method", "code"}),
		took: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "gabion_csi_call_seconds", Help: "Duration of CSI calls.", Buckets: []float64{.005, .02, .1, .5, 2, 10, 60},
		}, []string{"method"}),
	}
	r.MustRegister(m.total, m.took)
	return m
}

// observe implements driver.Config.Observe. The CSI and gRPC specifications bound the label values.
func (m *callMetrics) observe(method string, code codes.Code, took time.Duration) {
	m.total.WithLabelValues(method, code.String()).Inc()
	m.took.WithLabelValues(method).Observe(took.Seconds())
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
