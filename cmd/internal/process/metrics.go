package process

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/gabion-storage/gabion/server/daemon"
)

// Emit is how a sampler says one value.
type Emit = func(d *prometheus.Desc, kind prometheus.ValueType, value float64, labels ...string)

const (
	Gauge   = prometheus.GaugeValue
	Counter = prometheus.CounterValue
)

// Descs makes the descriptions of one sampler, by name.
type Descs map[string]*prometheus.Desc

// Metric describes one metric; the name is its key.
func (d Descs) Metric(name, help string, labels ...string) Descs {
	d[name] = prometheus.NewDesc("gabion_"+name, help, labels, nil)
	return d
}

func (d Descs) Collector(read func(Emit)) daemon.Samples {
	s := daemon.Samples{Read: read}
	for _, x := range d {
		s.Descs = append(s.Descs, x)
	}
	return s
}
