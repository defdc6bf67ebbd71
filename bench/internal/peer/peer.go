// Package peer starts the storage systems that the benchmark compares, and manages their volumes.
package peer

import (
	"context"
	"crypto/tls"
	"os/exec"
	"strings"
)

// Peer is a storage system that can be measured. It starts once and serves many volumes.
//
// An error that wraps [errors.ErrUnsupported] makes the harness skip the peer (from Start) or the
// case (from any other method), and show the error's text as the reason.
type Peer interface {
	// Start starts the system and describes it.
	Start(ctx context.Context, s Setup) (Info, error)
	// Create makes a blank volume of size bytes. No two volumes get the same name, which consists
	// of lower-case letters, digits and hyphens.
	Create(ctx context.Context, name string, size int64) (Volume, error)
	// Stop ends the system. It is also called after Start has failed.
	Stop() error
}

// Setup holds the conditions that are the same for all peers of a run.
type Setup struct {
	Dir      string // an empty directory for the peer's sockets, logs and metadata
	Replicas int    // a peer that cannot replicate keeps one, and says so in its Info
	Direct   bool   // bypass the page cache
	Disks    Disks
}

// Disks provides storage of the same kind to every peer. The harness releases it after Stop.
type Disks interface {
	// New returns an empty directory for the data of one replica. If the run's disks are in
	// memory, each call gets another file system.
	New(ctx context.Context) (dir string, err error)
}

// Info describes a running peer in the report.
type Info struct {
	Version    string  `json:"version"`
	Replicas   int     `json:"replicas"`
	Durability string  `json:"durability"`          // when an acknowledged write is on stable storage
	SyncsAll   bool    `json:"syncs_all,omitempty"` // it syncs every write, asked or not
	TLS        Feature `json:"tls,omitempty"`
	Checksums  Feature `json:"checksums,omitempty"`
	Reused     bool    `json:"-"` // Create returns one existing volume, which is not blank
	// Devices are the numbers of the block devices of a peer that does not use its Setup's Disks.
	Devices []uint64 `json:"-"`
}

// Volume is a volume of a peer.
type Volume interface {
	// Target tells fio how to reach the volume by the peer's usual transport.
	Target() Target
	// Delete removes the volume and its snapshots. It returns when their space is free.
	// The harness deletes several volumes concurrently.
	Delete(ctx context.Context) error
}

// Snapshotter is a Volume that has snapshots.
type Snapshotter interface {
	Snapshot(ctx context.Context, name string) error
	DeleteSnapshot(ctx context.Context, name string) error
}

// Imager is a Volume whose data is in local files.
type Imager interface {
	// Images returns the files that hold the current data of one replica.
	Images() ([]string, error)
}

// WriteThrougher is a Volume that can make every write durable before it acknowledges it, as if
// the client had set FUA.
type WriteThrougher interface {
	// WriteThrough switches a blank volume to that mode. It may change the volume's Target.
	WriteThrough(ctx context.Context) error
}

// Checker is a Volume that can tell whether a measurement of it was valid.
type Checker interface {
	// Check fails if the volume has lost a replica, for example.
	Check(ctx context.Context) error
}

// Router is a Volume that a client can reach in more than one way.
type Router interface {
	// Route returns a Target for a transport. Earlier Targets of the volume may stop working.
	Route(ctx context.Context, t Transport) (Target, error)
}

// Transport is the path from the client to a volume.
type Transport string

// The transports.
const (
	Usual Transport = ""      // a UNIX socket, if the peer offers one
	TCP   Transport = "tcp"   // loopback TCP
	Relay Transport = "relay" // through a server that is not the volume's primary
)

// Target tells fio how to reach a volume.
type Target struct {
	Options []string // lines of a fio job section, such as "ioengine=nbd"; the harness adds size
	Env     []string // added to fio's environment, as NAME=value
	PIDs    []int    // the processes whose CPU time counts as the server's
	Home    string   // holds the credentials of a libnbd client that uses TLS
	Pprof   []string // the URLs of the servers' Go profile handlers
	// PprofTLS has the credentials for those URLs that need TLS.
	PprofTLS *tls.Config
	// Files are the replicas of a volume that fio replicates itself. Only the floor has them.
	Files []string
}

// NBD returns the Target for an NBD URI.
func NBD(uri string, pids ...int) Target {
	return Target{Options: []string{"ioengine=nbd", "uri=" + uri}, PIDs: pids}
}

// FirstLine returns the first line that a command prints, or "unknown" if it fails.
func FirstLine(command string, args ...string) string {
	out, err := exec.Command(command, args...).Output()
	if err != nil {
		return "unknown"
	}
	line, _, _ := strings.Cut(string(out), "\n")
	return strings.TrimSpace(line)
}
