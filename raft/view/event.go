package view

import (
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Event is one entry of the cluster's history.
type Event struct {
	Index      uint64    `json:"index"`
	Ordinal    uint32    `json:"ordinal,omitempty"`
	Time       time.Time `json:"time"`
	Type       string    `json:"type"`
	VolumeID   string    `json:"volume_id,omitempty"`
	VolumeName string    `json:"volume_name,omitempty"`
	Claim      string    `json:"claim,omitempty"` // of the volume, while that exists; set by the caller
	Node       string    `json:"node,omitempty"`
	DiskID     string    `json:"disk_id,omitempty"`
	Message    string    `json:"message"`
	Actor      string    `json:"actor,omitempty"` // ROLE:NAME of the caller, if recorded
}

func eventOf(e *metapb.Event) Event {
	return Event{
		Index: e.GetIndex(), Ordinal: e.GetOrdinal(), Time: Time(e.GetTime()), Type: e.GetType(),
		VolumeID: e.GetVolumeId(), VolumeName: e.GetVolumeName(), Node: e.GetNode(), DiskID: e.GetDiskId(), Message: e.GetMessage(), Actor: e.GetActor(),
	}
}

// EventGroup is an event. If it is the first of a burst, it has the further fields too.
type EventGroup struct {
	Event
	Count          int64     `json:"count,omitempty"`
	LastIndex      uint64    `json:"last_index,omitempty"`
	LastTime       time.Time `json:"last_time,omitzero"`
	SeveralVolumes bool      `json:"several_volumes,omitempty"`
	Archived       bool      `json:"archived,omitempty"` // events next to it may be missing
}

// EventGroupOf converts an event or a burst.
func EventGroupOf(g *metapb.EventGroup) EventGroup {
	v := EventGroup{Event: eventOf(g.GetFirst())}
	if g.GetCount() > 1 {
		v.Count, v.LastIndex, v.LastTime, v.SeveralVolumes = g.GetCount(), g.GetLastIndex(), Time(g.GetLastTime()), g.GetSeveralVolumes()
	}
	return v
}
