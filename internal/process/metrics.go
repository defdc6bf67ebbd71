package process

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/gabion-storage/gabion/server/daemon"
)

// Emit reports one sample of a metric.
type Emit = func(d *prometheus.Desc, kind prometheus.ValueType, value float64, labels ...string)

const (
	Gauge   = prometheus.GaugeValue
	Counter = prometheus.CounterValue
)

// Descs holds the descriptions of one collector's metrics, by name without the gabion_ prefix.
type Descs map[string]*prometheus.Desc

// Metric describes one metric; the name is its key.
func (d Descs) Metric(name, help string, labels ...string) Descs {
	d[name] = prometheus.NewDesc("gabion_"+name, help, labels, nil)
	return d
}

// Collector returns a collector that calls read on every scrape.
func (d Descs) Collector(read func(Emit)) daemon.Samples {
	s := daemon.Samples{Read: read}
	for _, x := range d {
		s.Descs = append(s.Descs, x)
	}
	return s
}
