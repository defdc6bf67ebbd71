package rig

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/test/cluster"
)

// Spec describes the servers of a cluster, including those that are added later.
type Spec struct {
	Servers int    // how many Start starts; default 3
	Racks   string // names that the servers take in turn, such as "r1 r2"; default: a rack each
	Disks   []Disk // of each server; needs root. Default: one directory

	TLS        bool
	ExternalCA bool // with TLS: servers join without tokens, and each needs the flag --tls-dir
	// Buffered selects buffered I/O. On loopback it also allows local devices, which Follow imitates.
	Buffered bool
	// Namespaces gives each server a network namespace, Server.In, that the test can cut off. The
	// test process must itself run in a private network namespace.
	Namespaces bool
	Jumbo      bool // with Namespaces: the MTU is 9000

	DetectsType    bool     // as in cluster.Options
	Flags          []string // of every server
	BootstrapFlags []string // of the first server only

	Binary string // may be a release; default: cluster.Binary
	Dir    string // holds a directory for each server, and is kept; default: temporary directories

	// Overrides holds, by index, the options in which Start's servers differ from the above. A field
	// that is set replaces the default, except that Flags are appended.
	Overrides []cluster.Options
}

// options completes the overrides of the server with the given index.
func (s Spec) options(index int, o cluster.Options) cluster.Options {
	o.Node = cmp.Or(o.Node, fmt.Sprint("n", index+1))
	if racks := strings.Fields(s.Racks); len(racks) > 0 {
		o.Rack = cmp.Or(o.Rack, racks[index%len(racks)])
	}
	o.Rack = cmp.Or(o.Rack, fmt.Sprint("r", index+1))
	o.Binary, o.TLS = cmp.Or(o.Binary, s.Binary), o.TLS || s.TLS
	o.DetectsType = s.DetectsType
	if o.Dir == "" && s.Dir != "" {
		o.Dir = filepath.Join(s.Dir, o.Node)
	}
	var flags []string
	if s.Buffered {
		flags = append(flags, "--io-mode", "buffered")
		if !s.Namespaces {
			flags = append(flags, "--allow-local-devices")
		}
	}
	if index == 0 {
		flags = append(flags, s.BootstrapFlags...)
	}
	o.Flags = slices.Concat(flags, s.Flags, o.Flags)
	return o
}
