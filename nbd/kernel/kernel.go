// Package kernel attaches volumes as /dev/nbdN through the kernel's nbd driver. It creates, resizes
// and removes devices, reconnects them when a server fails or stops responding, and rediscovers
// them from kernel state after a restart. DESIGN.md has the invariants and the order of steps.
//
// Manager is the entry point. It reaches the machine through Kernel and Dialer. Linux and TCP are
// the real implementations, and kerneltest has an in-memory fake. A zombie is a device that is
// disconnected but still open.
//
// Errors wrap sentinels of internal/block:
//
//   - ErrNotFound: the volume has no device here, or is not attached to this node
//   - ErrUnavailable: retry; the metadata service or a server is unreachable or unresponsive
//   - ErrInUse: the device is mounted, held or still open; the text names the user
//   - ErrPrecondition: the host or the device's state prevents it; the text names the remedy
//   - ErrExists: the volume has a device with different properties
//   - ErrCorrupt: the server's description of the volume contradicts the metadata or the device
//   - ErrUnknown: the kernel did not answer in time
package kernel

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Kernel gives access to the nbd driver, its TCP sockets, and their state in sysfs and the mount
// table. It is safe for concurrent use.
//
// Connect, Reconfigure and Disconnect use generic netlink, which serves one call at a time for the
// whole machine. A hung call blocks all later ones, including those of other programs, Check, and
// the start of Watch. No other method may block for long, unless its comment says so.
type Kernel interface {
	// Connect creates a device from sockets. ErrInUse: the index is in use or being released; the
	// same sockets may be tried with another. ErrPrecondition: the kernel lacks backend
	// identifiers, and nothing was created.
	Connect(Connect) error
	// Reconfigure changes a connected device; an empty Change only probes it. ErrNotFound: the
	// index is unused, a zombie, or has another backend. Success does not prove an effect: the
	// kernel silently closes sockets that it does not need.
	Reconfigure(index int, backend string, c Change) error
	// Disconnect fails a device's pending requests with EIO. The device disappears on its last
	// close. An unused device counts as disconnected.
	Disconnect(index int) error
	// Watch calls dead with a device's index each time one of its sockets dies, and with -1 when an
	// event may have been missed. It returns when ctx ends or events cannot be received.
	Watch(ctx context.Context, dead func(index int)) error

	// Places lists all nbd devices, used or not, by index. It is cheap even with many devices.
	Places() ([]Place, error)
	// Node returns the details of one device. ErrNotFound: the index definitely does not exist.
	// ErrUnavailable: it cannot be read.
	Node(index int) (Node, error)
	// InFlight returns a device's number of unanswered requests, or 0 if it does not exist. It is
	// cheap.
	InFlight(index int) int
	// Users returns the other users of a device that are visible to this process.
	Users(index int) (Users, error)
	// Claim opens a device exclusively, which prevents mounts and stacked devices, and writes back
	// its page cache. ErrInUse: it is mounted or held, possibly in another mount namespace.
	// ErrUnavailable: write-back has not finished.
	Claim(ctx context.Context, index int) (release func(), err error)
	// Tune sets the request size of a device that was just connected. It is not essential.
	Tune(index int) error
	// NeedsGuard reports whether a signal may break a TLS device; see "Signals" in DESIGN.md. The
	// Dialer then makes sockets whose sends never block.
	NeedsGuard() bool
	// BoundRequests replaces Tune for such a device, and so bounds the data in its socket. It may wait
	// until the requests in flight are answered.
	BoundRequests(index int, backend string) error
	// SetTimer makes a device without a request timeout resend within about a second of getting a new
	// socket, instead of 30 s. It may wait like BoundRequests.
	SetTimer(index int, backend string) error
	// LacksTimer reports whether SetTimer would change a device. It returns false while the queue is
	// being changed.
	LacksTimer(index int) bool
	// Poke reads one uncached page in [0, size) through each of the device's queues, so that every
	// socket carries a request. It returns when all pages have arrived or ctx ends. A page that the
	// server cannot read never arrives.
	Poke(ctx context.Context, index int, size int64) error

	// Socket returns a socket's state. ErrNotFound: it no longer exists.
	Socket(SocketID) (SocketInfo, error)
	// Destroy closes a socket immediately, regardless of its holder and its peer. It does nothing
	// if the socket does not exist.
	Destroy(SocketID) error

	// Check returns an error if the host lacks a requirement for devices, and otherwise one warning
	// for each setting that should be changed.
	Check() (advice []string, err error)
}

// Connect holds the parameters of a new device. All fields are required.
type Connect struct {
	Index       int
	Backend     string        // fixed for the device's lifetime; under 200 bytes
	Size        int64         // bytes
	BlockSize   int64         // bytes, 512 to 4096
	Flags       uint16        // NBD transmission flags; cannot be changed later
	Timeout     time.Duration // of a request; 0, with one socket, means none
	DeadTimeout time.Duration // how long requests wait while no socket is alive, before EIO
	Sockets     []Socket      // in the transmission phase; the kernel takes references of its own
}

// Change holds the parameters of Reconfigure. Sockets and Size are mutually exclusive: a resize
// waits for the requests in flight, which would wait for the new sockets.
type Change struct {
	Sockets     []Socket
	Size        int64
	DeadTimeout time.Duration
	// Timeout replaces the request timeout, and with it the timer of later requests. It applies to
	// requests in flight when their timers expire.
	Timeout time.Duration
}

// NoTimeout is the Change.Timeout that removes the request timeout. The timer becomes 30 s.
const NoTimeout time.Duration = -1

// Place identifies the nbd device at an index.
type Place struct {
	Index      int
	Backend    string // empty if it has none
	Configured bool   // connected, or a zombie: see Reconfigure
}

// Node holds the sysfs attributes of an nbd device.
type Node struct {
	Place
	Size         int64 // bytes; a zombie keeps its size
	BlockSize    int64 // 0 while the queue is being changed
	ReadOnly     bool
	Major, Minor uint32
	Traffic              // reads, writes and discards
	Writes       Traffic // writes and discards
	Queues       int     // the number of sockets or of CPUs, whichever is lower
}

// Traffic counts a device's requests.
type Traffic struct {
	InFlight  int    // not answered
	Completed uint64 // since the device was created
}

// Users lists the users of a device.
type Users struct {
	Mounts  []string // mount points of its file system or node in this mount namespace
	Holders []string // devices stacked on it
	Openers []string // processes that have it open, as far as /proc shows them
}

// Any reports whether there is a user.
func (u Users) Any() bool { return len(u.Mounts)+len(u.Holders)+len(u.Openers) > 0 }

func (u Users) String() string {
	switch {
	case len(u.Mounts) > 0:
		return fmt.Sprintf("mounted at %s", u.Mounts[0])
	case len(u.Holders) > 0:
		return fmt.Sprintf("held by the device %s", u.Holders[0])
	case len(u.Openers) > 0:
		return fmt.Sprintf("held open by %s", u.Openers[0])
	}
	return "not used by any visible process or mount"
}

// SocketID names a TCP socket of this machine. The cookie tells it from a later
// one with the same addresses.
type SocketID struct {
	Local  netip.AddrPort `json:"local"`
	Remote netip.AddrPort `json:"remote"`
	Cookie uint64         `json:"cookie"`
}

// SocketInfo is the state of a socket. With TLS it counts the bytes of encrypted records.
type SocketInfo struct {
	Established bool
	Taken       uint64 // bytes received and read since it was opened
	Untaken     uint32 // bytes received and not yet read
	Unsent      uint32 // bytes in the send buffer, including unacknowledged ones
	Sent        uint64 // bytes written since it was opened, including Unsent
	AwaitsAck   bool   // the peer owes an acknowledgement: of bytes for which it has room, or of probes
}

// Socket is a connection to a server that can be handed to the kernel.
type Socket interface {
	syscall.Conn
	ID() SocketID
	// Close drops this process's reference. The driver's references keep the socket open.
	Close() error
}

// Metadata is a Manager's interface to the metadata service. It must be safe for concurrent use.
type Metadata interface {
	// Attachment returns this node's attachment to a volume, and never creates one. ErrNotFound
	// means that the volume is deleted or not attached to this node. That answer must be
	// linearizable, because it makes the Manager fail devices, and comes with the answering
	// Cluster. After any other error the state is unknown.
	Attachment(ctx context.Context, id block.VolumeID) (Attachment, error)
}

// Attachment is this node's right to use a volume, and where the volume is.
type Attachment struct {
	Cluster   block.ClusterID
	ID        block.AttachmentID
	Token     Token
	Epoch     block.CacheEpoch
	Size      int64 // bytes that are served
	BlockSize int64 // bytes, of the kernel's device: 4096 or 512
	ReadOnly  bool
	Full      bool     // the primary holds writes until a disk has room
	Addresses []string // host:port of servers, the primary's first
}

// Token is an attachment's secret, as used in an export name. It is redacted when printed or
// logged.
type Token string

func (Token) String() string             { return "…" }
func (Token) GoString() string           { return "…" }
func (Token) LogValue() slog.Value       { return slog.StringValue("…") }
func (Token) Format(f fmt.State, _ rune) { _, _ = f.Write([]byte("…")) }
