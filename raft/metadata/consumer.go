package metadata

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// putConsumer makes a node known as one that volumes can be published to.
// Repeated at every start of its plugin, so it changes only what differs.
func (d *draft) putConsumer(c *metapb.PutConsumer) error {
	if c.Consumer == nil {
		return fmt.Errorf("%w: no consumer to register", block.ErrInvalid)
	}
	next := proto.CloneOf(c.Consumer)
	if err := checkNameAndRack(next.Name, next.Rack); err != nil {
		return err
	}
	old := d.Consumer(next.Name)
	next.RegisteredAt = d.time
	if old != nil {
		next.RegisteredAt = old.RegisteredAt
	}
	if proto.Equal(old, next) {
		return nil
	}
	d.consumers = d.consumers.Set(next.Name, next)
	d.emit(&metapb.Event{Type: ConsumerRegistered, Node: next.Name}, "node %q of rack %q registered as a consumer, with a limit of %d attached volumes",
		next.Name, next.Rack, maxVolumes(next))
	return nil
}

// defaultMaxVolumes is the attachment limit of a consumer that specifies none.
const defaultMaxVolumes = 250

// maxVolumes is how many volumes may be attached to a consumer, also to one that never registered.
func maxVolumes(c *metapb.Consumer) int64 {
	if n := c.GetMaxVolumes(); n > 0 {
		return int64(n)
	}
	return defaultMaxVolumes
}

// checkNameAndRack validates a node or a consumer.
func checkNameAndRack(name, rack string) error {
	if err := ValidateNodeName(name); err != nil {
		return err
	}
	if err := ValidateRack(rack); err != nil {
		return fmt.Errorf("node %q: %w", name, err)
	}
	return nil
}

// setFormat records the progress of formatting. A volume may be formatted only while it is provably
// blank: nothing is allocated, or all allocations come from a formatting that was recorded in
// advance.
func (d *draft) setFormat(c *metapb.SetFormat) (*metapb.Volume, error) {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(v.usable(), v.mayFormat(c.AttachmentId)); err != nil {
		return nil, err
	}
	switch c.Format {
	case metapb.Volume_DONE:
	case metapb.Volume_STARTED:
		if err := v.checkBlank(c.AttachmentId); err != nil {
			return nil, err
		}
	default:
		return nil, fmt.Errorf("%w: the format of volume %q can become STARTED or DONE, not %s", block.ErrInvalid, v.Name, c.Format)
	}
	if v.Format == c.Format {
		return v.Volume, nil
	}
	next := v.changed()
	next.Format = c.Format
	node := v.attachments[v.attachment(c.AttachmentId)].Node
	if c.Format == metapb.Volume_STARTED {
		d.emitVolume(FormatStarted, next, node, "node %q started formatting volume %q", node, v.Name)
	} else {
		d.emitVolume(FormatDone, next, node, "volume %q has a file system, as reported by node %q", v.Name, node)
	}
	return d.store(next), nil
}

// mayFormat refuses an attachment that is detached, revoking or read-only.
func (v *volume) mayFormat(attachment string) error {
	i := v.attachment(attachment)
	switch {
	case i < 0:
		return fmt.Errorf("%w: volume %q has no attachment %.80q: it was detached", block.ErrNotFound, v.Name, attachment)
	case v.attachments[i].Revoking:
		return fmt.Errorf("%w: volume %q is being detached from node %q", block.ErrPrecondition, v.Name, v.attachments[i].Node)
	case v.attachments[i].ReadOnly:
		return fmt.Errorf("%w: volume %q is attached to node %q read-only", block.ErrReadOnly, v.Name, v.attachments[i].Node)
	}
	return nil
}

func (v *volume) checkBlank(attachment string) error {
	a := v.attachments[v.attachment(attachment)]
	switch {
	case v.Format == metapb.Volume_DONE:
		return fmt.Errorf("%w: volume %q must not be formatted: it was formatted before and may hold data", block.ErrPrecondition, v.Name)
	case v.sharedWithoutFormat(a):
		return fmt.Errorf("%w: volume %q must not be formatted: its attachment to node %q is shared, so other nodes may write to it: use it as raw block",
			block.ErrPrecondition, v.Name, a.Node)
	case a.Foreign:
		return fmt.Errorf("%w: volume %q must not be formatted: it is also attached to node %q outside CSI, so it may hold data: detach it there first",
			block.ErrPrecondition, v.Name, a.Node)
	case v.Format == metapb.Volume_NONE && v.extentGroups.Len() > 0:
		return fmt.Errorf("%w: volume %q must not be formatted: it holds data that does not come from a recorded formatting",
			block.ErrPrecondition, v.Name)
	}
	return nil
}
