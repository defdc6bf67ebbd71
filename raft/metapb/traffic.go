package metapb

import (
	"cmp"
	"slices"
	"strings"
)

// MaxTrafficVolumes is the most volumes that GetTraffic lists.
const MaxTrafficVolumes = 500

// Plus returns the rates of two streams of requests together. Either may be nil.
func (r *Rates) Plus(other *Rates) *Rates {
	sum := &Rates{Requests: r.GetRequests() + other.GetRequests(), Bytes: r.GetBytes() + other.GetBytes()}
	if sum.Requests > 0 {
		sum.Latency = (r.GetLatency()*r.GetRequests() + other.GetLatency()*other.GetRequests()) / sum.Requests
	}
	return sum
}

// Plus returns the sum of two measurements. Either may be nil.
func (t *Traffic) Plus(other *Traffic) *Traffic {
	return &Traffic{
		Reads:   t.GetReads().Plus(other.GetReads()),
		Writes:  t.GetWrites().Plus(other.GetWrites()),
		Flushes: t.GetFlushes().Plus(other.GetFlushes()),
	}
}

// AtLimit returns "iops" or "throughput" if a volume's traffic has reached that limit of its policy,
// and otherwise "".
func (t *Traffic) AtLimit(p *Policy) string {
	const reached = 0.9 // a period of measurement can begin and end within a request
	switch io := t.GetReads().Plus(t.GetWrites()); {
	case p.GetIops() > 0 && io.Requests >= reached*float64(p.GetIops()):
		return "iops"
	case p.GetThroughput() > 0 && io.Bytes >= reached*float64(p.GetThroughput()):
		return "throughput"
	}
	return ""
}

// Sort puts the busiest volumes first, and equally busy ones in the order of their ids.
func (o GetTrafficRequest_Order) Sort(list []*VolumeTraffic) {
	slices.SortFunc(list, func(a, b *VolumeTraffic) int {
		return cmp.Or(cmp.Compare(o.key(b.GetTraffic()), o.key(a.GetTraffic())), strings.Compare(a.GetVolumeId(), b.GetVolumeId()))
	})
}

func (o GetTrafficRequest_Order) key(t *Traffic) float64 {
	reads, writes, flushes := t.GetReads(), t.GetWrites(), t.GetFlushes()
	switch o {
	case GetTrafficRequest_BYTES:
		return reads.GetBytes() + writes.GetBytes()
	case GetTrafficRequest_LATENCY:
		return max(reads.GetLatency(), writes.GetLatency(), flushes.GetLatency())
	default:
		return reads.GetRequests() + writes.GetRequests() + flushes.GetRequests()
	}
}
