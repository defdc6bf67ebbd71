package process

import (
	"github.com/prometheus/client_golang/prometheus"
)

// Scrape receives the samples of one scrape. A metric is declared where it is read, and its name
// omits the prefix gabion_.
type Scrape struct {
	descs map[string]*prometheus.Desc
	out   chan<- prometheus.Metric
}

// Collector returns a collector that calls each of readers on every scrape, for state that other
// components own. Scrapes may be concurrent.
func Collector(readers ...func(Scrape)) prometheus.Collector { return collector(readers) }

type collector []func(Scrape)

// Describe names no metric, because the readers choose them.
func (collector) Describe(chan<- *prometheus.Desc) {}

func (c collector) Collect(out chan<- prometheus.Metric) {
	for _, read := range c {
		read(Scrape{map[string]*prometheus.Desc{}, out})
	}
}

// Metric is a metric within a scrape.
type Metric struct {
	desc *prometheus.Desc
	kind prometheus.ValueType
	out  chan<- prometheus.Metric
}

// Gauge declares a gauge.
func (s Scrape) Gauge(name, help string, labels ...string) Metric {
	if s.descs[name] == nil {
		s.descs[name] = prometheus.NewDesc("gabion_"+name, help, labels, nil)
	}
	return Metric{s.descs[name], prometheus.GaugeValue, s.out}
}

// Counter declares a counter.
func (s Scrape) Counter(name, help string, labels ...string) Metric {
	m := s.Gauge(name, help, labels...)
	m.kind = prometheus.CounterValue
	return m
}

// Set reports one sample, with a value for each label.
func (m Metric) Set(value float64, labels ...string) {
	m.out <- prometheus.MustNewConstMetric(m.desc, m.kind, value, labels...)
}
