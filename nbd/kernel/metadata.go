package kernel

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/gabion-storage/gabion/internal/block"
)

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
