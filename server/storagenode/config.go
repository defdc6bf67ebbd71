package storagenode

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/kube/kubetrust"
	"github.com/gabion-storage/gabion/csi/kube/racklabel"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Config holds the options of `gabion server`.
type Config struct {
	process.Options
	Kube     racklabel.Options
	KubeNode string   // this machine's name in Kubernetes
	Data     string   // absolute
	Disks    []string // absolute; the start replaces block devices by their mount points

	DiskType      string   // of all disks; empty: detect it
	RequireMounts bool     // format only mount points
	AcceptedRisks []string // host checks whose failure is no warning

	Overwrite    []string      // fingerprints of unknown data that formatting a device may destroy
	TrimInterval time.Duration // of block devices; 0: never

	Listen    string // host to bind
	Advertise string // host at which clients and peers reach this server; before Complete, also a subnet
	Ports     Ports
	NBDSocket string // absolute, empty: none

	Bootstrap bool
	Join      string
	Readmit   bool // take the name of a node that is down, without an operator's command

	Given []string // the names of the flags on the command line

	TLS       TLSConfig
	KubeTrust kubetrust.Options

	ExtentSize      int64
	DefaultReplicas uint32
	OvercommitLimit uint32        // 0: the default of raft/placement
	RebuildAfter    time.Duration // 0: never
	// DeleteRetention applies if its flag is given, and otherwise the period that the cluster was created with.
	DeleteRetention   time.Duration
	LocalityAfter     time.Duration
	IOMode            string
	Harden            bool
	AllowLocalDevices bool // even if a disk uses buffered I/O
	Insecure          bool
	FaultInjection    bool

	ChecksumCache   int64         // bytes; 0: image.DefaultChecksumCache
	ScrubInterval   time.Duration // 0: never
	CorruptionLimit uint32        // incidents that drain a disk; 0: none do

	BackupTargets  string // absolute path of the file; empty: none
	BackupPolicies string // likewise
	BackupRate     int64  // bytes per second of all jobs on this server; 0: no limit
}

// Ports holds a server's TCP ports. 0 selects a free port.
type Ports struct{ Metadata, Raft, Replica, NBD, HTTP int }

const noSocket = "none"

// Complete fills in defaults and validates the config without changing anything on the host.
func (c *Config) Complete() error {
	if err := cmp.Or(c.Options.Complete(), c.checkAcceptedRisks()); err != nil {
		return err
	}
	c.KubeNode = cmp.Or(c.KubeNode, c.Node)
	if c.Bootstrap && c.Join != "" {
		return process.Usagef("--bootstrap creates a cluster and --join joins one: use only one of them")
	}
	if c.Readmit && c.Join == "" {
		return process.Usagef("--readmit needs --join")
	}
	if c.Data == "" {
		return process.Usagef("the server needs a directory for its state: add --data DIR")
	}
	if len(c.Disks) == 0 && c.Join == "" && !replica.ChangedOnline(vfs.OS{}, c.Data) {
		return process.Usagef("the server needs a disk: add --disk DIR, or use --join to run a metadata-only server")
	}
	if err := (block.Geometry{ExtentSize: c.ExtentSize}).Validate(); err != nil {
		return process.Usagef("--extent-size: %w", err)
	}
	if c.DefaultReplicas < 1 || c.DefaultReplicas > 3 {
		return process.Usagef("--default-replicas %d: must be 1, 2 or 3", c.DefaultReplicas)
	}
	if c.OvercommitLimit > placement.MaxOvercommit {
		return process.Usagef("--overcommit-limit %d: must be a ratio from 1 to %d, not a percentage", c.OvercommitLimit, placement.MaxOvercommit)
	}
	if c.LocalityAfter < 0 {
		return process.Usagef("--locality-after %v: must not be negative", c.LocalityAfter)
	}
	if c.DeleteRetention > 365*units.Day {
		return process.Usagef("--delete-retention must be at most 365d")
	}
	if c.RebuildAfter < 0 {
		return process.Usagef("--rebuild-after %v: must be positive, or 0 for never", c.RebuildAfter)
	}
	if c.CorruptionLimit > metadata.MaxIncidents {
		return process.Usagef("--corruption-limit %d: must be at most %d, or 0 for never", c.CorruptionLimit, metadata.MaxIncidents)
	}
	return cmp.Or(c.completePaths(), c.completeAddresses(), c.completeBackupTargets(), c.completeBackupPolicies(), c.completeTLS(), c.checkJoinFlags())
}

// checkJoinFlags validates the options that --join requires.
func (c *Config) checkJoinFlags() error {
	if c.Join == "" {
		return nil
	}
	if err := process.CheckServers("--join", c.Join); err != nil {
		return err
	}
	if c.Ports.Raft == 0 {
		return process.Usagef("--raft-port 0: --join requires a fixed port, so that the other servers can find this one after a restart")
	}
	return nil
}

func (c *Config) completePaths() (err error) {
	if c.Data, err = filepath.Abs(c.Data); err != nil {
		return err
	}
	for i, d := range c.Disks {
		if d == "" {
			return process.Usagef("--disk contains an empty path")
		}
		if d, err = filepath.Abs(d); err != nil {
			return err
		}
		if c.Disks[i] = d; slices.Contains(c.Disks[:i], d) {
			return process.Usagef("--disk names %s twice", d)
		}
		if err := process.CheckPath("--disk", d); err != nil {
			return err
		}
		if within(c.Data, d) {
			return process.Usagef("--data %s is inside --disk %s: choose a directory outside the disks", c.Data, d)
		}
	}
	switch c.NBDSocket {
	case "":
		c.NBDSocket = filepath.Join(c.Data, "nbd.sock")
	case noSocket:
		c.NBDSocket = ""
	default:
		if c.NBDSocket, err = filepath.Abs(c.NBDSocket); err != nil {
			return err
		}
	}
	return process.CheckPath("--nbd-socket", c.NBDSocket)
}

// within reports whether path is dir or below it.
func within(path, dir string) bool {
	rel, err := filepath.Rel(dir, path)
	return err == nil && rel != ".." && !strings.HasPrefix(rel, ".."+string(os.PathSeparator))
}

func (c *Config) completeAddresses() error {
	ip := net.ParseIP(c.Listen)
	if ip == nil && c.Listen != "localhost" {
		return process.Usagef("--listen %.60q: must be an IP address of this machine, such as 127.0.0.1", c.Listen)
	}
	if c.Advertise == "" {
		c.Advertise = c.Listen
		if ip != nil && ip.IsUnspecified() {
			name, err := os.Hostname()
			if err != nil {
				return fmt.Errorf("%w: reading the host name: %w: add --advertise HOST", block.ErrUnavailable, err)
			}
			c.Advertise = name
		}
	}
	if strings.Contains(c.Advertise, "/") {
		own, err := net.InterfaceAddrs()
		if err != nil {
			return fmt.Errorf("%w: listing this host's addresses: %w", block.ErrUnavailable, err)
		}
		if c.Advertise, err = addressInSubnet(c.Advertise, c.Listen, own); err != nil {
			return err
		}
	}
	for flag, port := range map[string]int{
		"--metadata-port": c.Ports.Metadata, "--raft-port": c.Ports.Raft, "--replica-port": c.Ports.Replica,
		"--nbd-port": c.Ports.NBD, "--http-port": c.Ports.HTTP,
	} {
		if port < 0 || port > 65535 {
			return process.Usagef("%s %d: must be a port from 1 to 65535, or 0 for any free port", flag, port)
		}
	}
	return nil
}

// advertised returns the address at which other hosts reach l.
func (c *Config) advertised(l net.Listener) string {
	return net.JoinHostPort(c.Advertise, strconv.Itoa(l.Addr().(*net.TCPAddr).Port))
}

// ImageMode returns IOMode as an image.Mode.
func (c *Config) ImageMode() image.Mode {
	for _, m := range []image.Mode{image.Direct, image.Buffered} {
		if m.String() == c.IOMode {
			return m
		}
	}
	return image.Auto
}

// addressInSubnet selects the address to advertise among this host's own. It takes the first in the
// subnet, since the kernel lists an interface's primary address first. An address with a full mask
// (/32 or /128) comes last, because virtual IPs that move between hosts usually have one.
func addressInSubnet(cidr, listen string, own []net.Addr) (string, error) {
	_, subnet, err := net.ParseCIDR(strings.TrimSpace(cidr))
	if err != nil {
		return "", process.Usagef("--advertise %.60q: must be a host, or one subnet such as 10.1.0.0/16", cidr)
	}
	if ip := net.ParseIP(listen); !ip.IsUnspecified() {
		if !subnet.Contains(ip) {
			return "", process.Usagef("--listen %s is outside the subnet of --advertise, %s: use --listen 0.0.0.0, or an address in that subnet", listen, subnet)
		}
		return listen, nil
	}
	var fullMask string
	var others []string
	for _, address := range own {
		n, ok := address.(*net.IPNet)
		if !ok || n.IP.IsLinkLocalUnicast() {
			continue
		}
		switch ones, bits := n.Mask.Size(); {
		case !subnet.Contains(n.IP):
			others = append(others, n.IP.String())
		case ones < bits:
			return n.IP.String(), nil
		case fullMask == "":
			fullMask = n.IP.String()
		}
	}
	if fullMask == "" { // not a usage error: the interface may come up before the next start
		return "", fmt.Errorf("%w: this machine has no address in the subnet of --advertise, %s, only %.300s: configure its storage network",
			block.ErrUnavailable, subnet, strings.Join(others, ", "))
	}
	return fullMask, nil
}
