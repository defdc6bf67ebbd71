package process

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/gabion-storage/gabion/internal/daemon"
)

// Scrape receives the samples of one scrape. A metric is declared where it is read, and its name
// omits the prefix gabion_.
type Scrape struct {
	descs map[string]*prometheus.Desc
	emit  emitFunc
}

type emitFunc = func(*prometheus.Desc, prometheus.ValueType, float64, ...string)

// Collector returns a collector that calls each of readers on every scrape.
func Collector(readers ...func(Scrape)) daemon.Samples {
	return daemon.Samples{Read: func(emit emitFunc) {
		for _, read := range readers {
			read(Scrape{map[string]*prometheus.Desc{}, emit})
		}
	}}
}

// Metric is a metric within a scrape.
type Metric struct {
	desc *prometheus.Desc
	kind prometheus.ValueType
	emit emitFunc
}

// Gauge declares a gauge.
func (s Scrape) Gauge(name, help string, labels ...string) Metric {
	if s.descs[name] == nil {
		s.descs[name] = prometheus.NewDesc("gabion_"+name, help, labels, nil)
	}
	return Metric{s.descs[name], prometheus.GaugeValue, s.emit}
}

// Counter declares a counter.
func (s Scrape) Counter(name, help string, labels ...string) Metric {
	m := s.Gauge(name, help, labels...)
	m.kind = prometheus.CounterValue
	return m
}

// Set reports one sample, with a value for each label.
func (m Metric) Set(value float64, labels ...string) { m.emit(m.desc, m.kind, value, labels...) }
