package plugin

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube/claimevents"
	"github.com/gabion-storage/gabion/csi/kube/kubetrust"
	"github.com/gabion-storage/gabion/csi/kube/racklabel"
	"github.com/gabion-storage/gabion/csi/kube/scaler"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
)

// Mode selects the CSI services of an endpoint.
type Mode string

const (
	ModeController Mode = "controller"
	ModeNode       Mode = "node"
	ModeAll        Mode = "all"
)

func (m Mode) controller() bool { return m == ModeController || m == ModeAll }

func (m Mode) node() bool { return m == ModeNode || m == ModeAll }

// Config holds the options of `gabion csi` and `gabion attachd`.
type Config struct {
	process.Options
	Mode     string // a Mode; "" for attachd, which serves no CSI endpoint
	Endpoint string
	socket   string // path of the endpoint; "": none

	State       string // directory, absolute
	servers     []string
	OutageLimit time.Duration // how long a new device waits for a server
	MaxVolumes  uint32        // attached to this node at once; 0: node.MaxVolumes

	Credentials         string         // path of a file or directory; "": none given
	GuessedServer       netip.AddrPort // the default address, if no server was named
	EncryptionSecretDir string         // holds the default passphrase; "": none

	HTTPAddress    string // HOST:PORT; "": none
	httpHost       string // parsed from HTTPAddress
	httpPort       int
	Insecure       bool
	Harden         bool
	FaultInjection bool

	Kube               racklabel.Options
	KubeTrust          kubetrust.Options
	RegistrationSocket string // absolute; "": a sidecar registers the driver
	Fence              bool   // fence dead nodes
	FenceGrace         time.Duration
	ScaleServers       scaler.Target
	GuardServers       scaler.Target
	RebootTime         time.Duration // see eviction.Guard
	ClaimEvents        kubetrust.Release
	ClaimEventInterval time.Duration
	LenientCapacity    bool // see controller.Controller

	NFS        bool   // enables shared file systems
	NFSAddress string // IP address of this node's gateway
	NFSPort    uint16

	Machine Machine
}

// Complete fills in defaults and validates the config without changing anything on the host.
func (c *Config) Complete(servers string) (err error) {
	if c.Mode != "" {
		if c.Endpoint == "" {
			return process.Usagef("the driver needs a socket: add --endpoint unix:///PATH")
		}
		if c.socket, err = driver.ParseEndpoint(c.Endpoint); err != nil {
			return process.Usagef("--endpoint: %w", err)
		}
	}
	if c.MaxVolumes > node.MaxVolumes {
		return process.Usagef("--max-volumes %d: a node can attach at most %d volumes", c.MaxVolumes, node.MaxVolumes)
	}
	if err := c.Options.Complete(); err != nil {
		return err
	}
	if c.State, err = filepath.Abs(c.State); err != nil {
		return err
	}
	c.servers = strings.Split(servers, ",")
	return cmp.Or(process.CheckPath("--state", c.State), process.CheckServers("--server", servers), c.completeKube(), c.completeHTTP(), c.completeNFS())
}

func (c *Config) completeKube() error {
	node := Mode(c.Mode).node()
	switch {
	case c.RegistrationSocket != "" && !node:
		return process.Usagef("--kubelet-registration-socket requires --mode node or --mode all")
	case c.RegistrationSocket != "" && !filepath.IsAbs(c.RegistrationSocket):
		return process.Usagef("--kubelet-registration-socket %.120q: must be the absolute path of a socket, such as /var/lib/kubelet/plugins_registry/%s-reg.sock", c.RegistrationSocket, driver.Name)
	case c.Kube.RackLabel != "" && !node:
		return process.Usagef("--rack-label requires --mode node or --mode all")
	case c.EncryptionSecretDir != "" && !node:
		return process.Usagef("--encryption-secret-dir requires --mode node or --mode all")
	case c.MaxVolumes != 0 && !node:
		return process.Usagef("--max-volumes requires --mode node or --mode all")
	case c.KubeTrust.Enabled() && Mode(c.Mode) == ModeAll:
		return process.Usagef("--kube-trust requires --mode controller or --mode node, because a ServiceAccount has one role")
	case c.KubeTrust.Enabled() && c.Credentials != "":
		return process.Usagef("--kube-trust obtains credentials and --credentials provides them: use only one of them")
	case c.Fence && !Mode(c.Mode).controller():
		return process.Usagef("--fence-dead-nodes requires --mode controller or --mode all")
	case c.GuardServers.Enabled() && !Mode(c.Mode).controller():
		return process.Usagef("--guard-servers requires --mode controller or --mode all")
	case c.RebootTime != 0 && !c.GuardServers.Enabled():
		return process.Usagef("--reboot-time requires --guard-servers")
	case c.ScaleServers.Enabled() && !Mode(c.Mode).controller():
		return process.Usagef("--scale-servers requires --mode controller or --mode all")
	case c.reportsClaims() && !Mode(c.Mode).controller():
		return process.Usagef("--claim-events requires --mode controller or --mode all")
	case c.reportsClaims() && (c.ClaimEventInterval < claimevents.MinInterval || c.ClaimEventInterval > claimevents.MaxInterval):
		return process.Usagef("--claim-event-interval %v: must be from %v to %v", c.ClaimEventInterval, claimevents.MinInterval, claimevents.MaxInterval)
	case c.Fence && c.FenceGrace <= 0:
		return process.Usagef("--fence-grace %v: must be positive; a node needs about 10s to recover from a brief network outage", c.FenceGrace)
	}
	return nil
}

func (c *Config) reportsClaims() bool { return c.ClaimEvents != kubetrust.Release{} }

func (c *Config) completeHTTP() error {
	if c.HTTPAddress == "" {
		return nil
	}
	host, port, err := net.SplitHostPort(c.HTTPAddress)
	number, portErr := strconv.ParseUint(port, 10, 16)
	if err != nil || portErr != nil || host == "" {
		return process.Usagef("--http %.60q: must be HOST:PORT, such as 127.0.0.1:7481", c.HTTPAddress)
	}
	c.httpHost, c.httpPort = host, int(number)
	if !daemon.IsLoopback(host) && !c.Insecure {
		return fmt.Errorf("%w: --http %s is reachable from other machines without encryption or authentication: listen on 127.0.0.1, or accept that with --insecure",
			block.ErrPrecondition, c.HTTPAddress)
	}
	return nil
}
