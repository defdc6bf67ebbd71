package cluster

import (
	"strings"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/raft/view"
)

// Nodes and disks as -o json shows them; see package view for the rules.
type (
	nodeView struct {
		Name            string    `json:"name"`
		Rack            string    `json:"rack"`
		Up              bool      `json:"up"`
		Role            string    `json:"role,omitempty"` // in the metadata service
		SeenAt          time.Time `json:"seen_at,omitzero"`
		MetadataAddress string    `json:"metadata_address"`
		RaftAddress     string    `json:"raft_address"`
		ReplicaAddress  string    `json:"replica_address"`
		NBDAddress      string    `json:"nbd_address"`
		NBDSocket       string    `json:"nbd_socket,omitempty"`
		FeatureLevel    uint32    `json:"feature_level"`
		Version         string    `json:"version"`
		Outdated        int64     `json:"outdated"` // replicas on its disks that are missing writes
		Drained         bool      `json:"drained"`  // true if set on any of its disks
		Lost            bool      `json:"lost"`     // true if set on any of its disks
		Left            int64     `json:"left"`     // sum over its disks
		Cordoned        bool      `json:"cordoned"`

		MaintenanceUntil time.Time `json:"maintenance_until,omitzero"` // its own, or the cluster's
		Departure        string    `json:"departure,omitempty"`        // stopping, leaving or gone
	}
	diskView struct {
		ID        string `json:"id"`
		Node      string `json:"node"`
		Path      string `json:"path"`
		State     string `json:"state"`
		Problem   string `json:"problem,omitempty"`
		Capacity  int64  `json:"capacity"`
		Available int64  `json:"available"`
		IOMode    string `json:"io_mode"`
		Reflink   bool   `json:"reflink"`
		Drained   bool   `json:"drained"` // a drain was requested; complete when Left is 0
		Lost      bool   `json:"lost"`    // unavailable for longer than --rebuild-after
		Left      int64  `json:"left"`    // extent groups still to move off the disk

		MaxFileSize int64  `json:"max_file_size,omitempty"` // bytes; absent: unknown
		Type        string `json:"type,omitempty"`          // absent: unknown
		Removed     bool   `json:"removed,omitempty"`       // listed until its replicas are rebuilt
		Impairment  string `json:"impairment,omitempty"`    // hung, slow, failing, unreachable or flapping

		Space   *view.Space  `json:"space,omitempty"`  // only in `disk list`
		Latency view.Latency `json:"latency,omitzero"` // likewise

		// Where it was last seen; absent: unknown.
		Device   string `json:"device,omitempty"`
		Serial   string `json:"serial,omitempty"`
		LastNode string `json:"last_node,omitempty"` // of a disk without a node
		Swapping bool   `json:"swapping,omitempty"`  // it is removed, and awaits its successor

		// Totals since its server started.
		CorruptBlocks        uint64 `json:"corrupt_blocks"`
		DamagedChecksumPages uint64 `json:"damaged_checksum_pages"`
		ReadErrors           uint64 `json:"read_errors"`
		// Incidents holds the times of the newest incidents of corruption, which outlast restarts.
		Incidents []time.Time `json:"incidents,omitempty"`
	}
)

// The names of enumerated values, as tables and JSON show them.
var (
	diskStates = map[metapb.Disk_State]string{metapb.Disk_ONLINE: "online", metapb.Disk_FAILED: "failed", metapb.Disk_FULL: "full"}
	roles      = map[metapb.Node_Role]string{metapb.Node_LEADER: "leader", metapb.Node_VOTER: "voter", metapb.Node_LEARNER: "learner"}
)

func viewNode(n *metapb.Node) nodeView {
	return nodeView{
		Name: n.GetName(), Rack: n.GetRack(), Up: n.GetUp(), Role: roles[n.GetRole()], SeenAt: view.Time(n.GetSeenAt()),
		MetadataAddress: n.GetMetadataAddress(), RaftAddress: n.GetRaftAddress(), ReplicaAddress: n.GetReplicaAddress(),
		NBDAddress: n.GetNbdAddress(), NBDSocket: n.GetNbdSocket(), FeatureLevel: n.GetFeatureLevel(), Version: n.GetVersion(),
		Outdated: n.GetOutdated(), Cordoned: n.GetCordoned(), MaintenanceUntil: view.Time(n.GetMaintenanceUntil()), Departure: departureStages[n.GetDeparture().GetStage()],
	}
}

func viewDisk(d *metapb.Disk) diskView {
	return diskView{
		ID: d.GetId(), Node: d.GetNode(), Path: d.GetPath(), State: diskStates[d.GetState()], Problem: d.GetProblem(),
		Capacity: d.GetCapacity(), Available: d.GetAvailable(), IOMode: d.GetIoMode(), Reflink: d.GetReflink(),
		Drained: d.GetDrained(), Lost: d.GetLost(), Left: d.GetExtentGroups(), MaxFileSize: d.GetMaxFileSize(),
		Type: placement.DiskType(d), Removed: d.GetRemoved(), Impairment: app.Choose(d.Impaired(), strings.ToLower(d.GetImpairment().String()), ""),
		Device: d.GetLocation().GetDevice(), Serial: d.GetLocation().GetSerial(), LastNode: app.Choose(d.GetNode() == "", d.LastNode(), ""), Swapping: d.GetSwapping(),
		CorruptBlocks: d.GetErrors().GetCorruptBlocks(), DamagedChecksumPages: d.GetErrors().GetDamagedPages(), ReadErrors: d.GetErrors().GetReadErrors(),
		Incidents: view.All(view.Time, d.GetCorruption().GetIncidents()),
	}
}

var departureStages = map[metapb.Departure_Stage]string{
	metapb.Departure_STOPPING: "stopping", metapb.Departure_LEAVING: "leaving", metapb.Departure_GONE: "gone",
}
