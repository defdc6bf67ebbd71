package query

import (
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// SettleTime is how long primaries may take to reconnect to a restarted server, and to mark out its
// replicas that missed or lost writes.
const SettleTime = 15 * time.Second

// Settling returns the rest of SettleTime for each node whose server has just started. The events
// date the starts, so a new leader knows them too. Without attachments no replica can miss a write.
func Settling(v *metadata.View, now time.Time) map[string]time.Duration {
	left := map[string]time.Duration{}
	if v.AttachmentCount() == 0 {
		return left
	}
	for _, start := range v.History(&metapb.ListEventsRequest{Types: []string{metadata.NodeRegistered}, Raw: true}) {
		if age := now.Sub(time.Unix(0, start.GetFirst().GetTime())); age >= 0 && age < SettleTime {
			left[start.GetFirst().GetNode()] = SettleTime - age
		}
	}
	return left
}
