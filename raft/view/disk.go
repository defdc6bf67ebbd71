package view

import (
	"fmt"
	"math"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Space divides the capacity of one or more disks; see docs/operate/space.md.
type Space struct {
	Live        int64 `json:"live"`
	Reserved    int64 `json:"reserved"`
	Reclaimable int64 `json:"reclaimable"`
	Free        int64 `json:"free"`
}

// SpaceOf returns nil if the server sent none: for a failed disk, or without a leader.
func SpaceOf(s *metapb.Space) *Space {
	if s == nil {
		return nil
	}
	return &Space{s.GetLive(), s.GetReserved(), s.GetReclaimable(), s.GetFree()}
}

// Latency has the means of the last 5 to 10 s, in seconds. What was not measured is absent.
type Latency struct {
	Write float64 `json:"write,omitempty"`
	Flush float64 `json:"flush,omitempty"`
	Probe float64 `json:"probe,omitempty"` // the server's own flushed write of 4 KiB
}

// LatencyOf converts a latency, which may be nil.
func LatencyOf(l *metapb.Latency) Latency {
	seconds := func(s float32) float64 {
		if !(s > 0 && s <= math.MaxFloat32) { // JSON has no NaN or infinity
			return 0
		}
		return math.Round(float64(s)*1e9) / 1e9
	}
	return Latency{seconds(l.GetWrite()), seconds(l.GetFlush()), seconds(l.GetProbe())}
}

// Seconds formats a latency for a table. It is a dash for 0.
func Seconds(s float64) string {
	switch {
	case s == 0:
		return "-"
	case s >= 0.9995:
		return fmt.Sprintf("%.1fs", s)
	case s >= 0.00995:
		return fmt.Sprintf("%.0fms", s*1e3)
	}
	return fmt.Sprintf("%.2fms", s*1e3)
}
