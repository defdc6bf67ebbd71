package metadata

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (d *draft) attachVolume(c *metapb.AttachVolume) (*metapb.Attachment, error) {
	if c.Attachment == nil {
		return nil, fmt.Errorf("%w: the command has no attachment", block.ErrInvalid)
	}
	v, err := d.find(c.Attachment.VolumeId)
	if err = cmp.Or(checkAttachment(c.Attachment), err); err != nil {
		return nil, err
	}
	if err := v.unshared(); err != nil {
		return nil, err
	}
	return d.attach(v, proto.CloneOf(c.Attachment), c.Version)
}

// attach adds an attachment, which it may modify, or returns the node's existing one.
func (d *draft) attach(v *volume, a *metapb.Attachment, version uint64) (*metapb.Attachment, error) {
	if err := cmp.Or(v.finished(), v.admits(a.Node)); err != nil {
		return nil, err
	}
	if v.Snapshot && !a.ReadOnly {
		return nil, fmt.Errorf("%w: %q is a snapshot and cannot be written: attach it read-only, or restore it to a new volume", block.ErrReadOnly, v.Name)
	}
	a.Foreign = a.Foreign || v.sharedWithoutFormat(a)
	if has := v.attachedTo(a.Node); has != nil {
		return d.attachAgain(v, has, a, version)
	}
	if err := cmp.Or(d.mayShare(v, a), v.mayAddWriter(a)); err != nil {
		return nil, err
	}
	if err := d.mayTakeMore(a.Node); err != nil {
		return nil, fmt.Errorf("volume %q: %w", v.Name, err)
	}
	if err := v.seenAt(version); err != nil {
		return nil, err
	}
	digest := sha256.Sum256(a.Token)
	a.TokenDigest, a.CreatedAt, a.Revoking = digest[:], d.time, false
	next := v.changed()
	i, _ := slices.BinarySearchFunc(v.attachments, a.Node, byNode)
	next.attachments = slices.Insert(slices.Clone(v.attachments), i, a)
	d.countAttachment(a.Node, 1)
	d.emitVolume(Attached, next, a.Node, "volume %q was attached to node %q%s", v.Name, a.Node, sharingOf(a))
	d.endFormatting(next, a)
	d.endAwaiting(next, a)
	d.store(next)
	return a, nil
}

// endFormatting marks a started formatting as done when a foreign attachment may write: repeating
// mkfs could destroy that user's data.
func (d *draft) endFormatting(v *volume, a *metapb.Attachment) {
	if a.Foreign && !a.ReadOnly && v.Format == metapb.Volume_STARTED {
		v.Format = metapb.Volume_DONE
		d.emitVolume(FormatDone, v, a.Node, "the interrupted formatting of volume %q will not be repeated, because node %q may now write data to it", v.Name, a.Node)
	}
}

// seenAt refuses a change that was based on another version of the volume. Version 0 skips the
// check.
func (v *volume) seenAt(version uint64) error {
	if version != 0 && version != v.Version {
		return fmt.Errorf("%w: volume %q changed from version %d to %d since it was looked up", block.ErrStale, v.Name, version, v.Version)
	}
	return nil
}

func byNode(a *metapb.Attachment, node string) int { return strings.Compare(a.Node, node) }

// attachedTo is the attachment to a node, nil if there is none.
func (v *volume) attachedTo(node string) *metapb.Attachment {
	if i, ok := slices.BinarySearchFunc(v.attachments, node, byNode); ok {
		return v.attachments[i]
	}
	return nil
}

// attachAgain handles an attach to a node that already has the volume. All requesters share the
// attachment and its token, so it accumulates their flags.
func (d *draft) attachAgain(v *volume, has, want *metapb.Attachment, version uint64) (*metapb.Attachment, error) {
	switch {
	case has.Revoking:
		return nil, beingDetached(v, has)
	case want.Shared && !has.Shared:
		return nil, fmt.Errorf("%w: volume %q is attached to node %q %s, not shared: detach it first to change that",
			block.ErrExists, v.Name, has.Node, access(has))
	case !sameMode(has, want):
		return nil, fmt.Errorf("%w: volume %q is attached to node %q %s: detach it first to change that",
			block.ErrExists, v.Name, has.Node, access(has))
	}
	a := proto.CloneOf(has)
	a.Foreign, a.Alone, a.Device = has.Foreign || want.Foreign, has.Alone || want.Alone, has.Device || want.Device
	if proto.Equal(a, has) {
		return has, nil
	}
	if err := cmp.Or(d.mayShare(v, a), v.seenAt(version)); err != nil {
		return nil, err
	}
	next := v.changed()
	next.attachments = slices.Clone(v.attachments)
	next.attachments[v.attachment(a.Id)] = a
	d.endFormatting(next, a)
	d.store(next)
	return a, nil
}

func beingDetached(v *volume, a *metapb.Attachment) error {
	return fmt.Errorf("%w: volume %q is being detached from node %q: try again when that is done", block.ErrInUse, v.Name, a.Node)
}

// mayTakeMore refuses an attachment to a node that has reached its limit.
func (d *draft) mayTakeMore(node string) error {
	most := maxVolumes(d.Consumer(node))
	if d.rules.knowsConsumers() && int64(d.Load(node)) >= most {
		return fmt.Errorf("%w: node %q has reached its limit of %d attached volumes: detach one there first, or use another node",
			block.ErrNoSpace, node, most)
	}
	return nil
}

// countAttachment adjusts the attachment counts of a node and of the cluster.
func (d *draft) countAttachment(node string, more int) {
	d.totals.attachments += more
	if n := d.Load(node) + more; n > 0 {
		d.totals.attachedAt = d.totals.attachedAt.Set(node, n)
	} else {
		d.totals.attachedAt = d.totals.attachedAt.Delete(node)
	}
}

// nodesOf names the nodes of attachments, of which there is at least one.
func nodesOf(list []*metapb.Attachment) string {
	if list = metapb.OnePerNode(list); len(list) == 1 {
		return fmt.Sprintf("node %q", list[0].Node)
	}
	const most = 5
	var names []string
	for _, a := range list {
		names = append(names, fmt.Sprintf("%q", a.Node))
	}
	return "nodes " + strings.Join(text.Abridge(names, most, fmt.Sprintf("%d more", len(list)-most)), ", ")
}

func checkAttachment(a *metapb.Attachment) error {
	if _, err := parseID("attachment", a.Id); err != nil {
		return err
	}
	if err := ValidateNodeName(a.Node); err != nil {
		return err
	}
	if n := len(a.Token); n < minToken || n > maxToken {
		return fmt.Errorf("%w: the token of attachment %s has %d bytes; it must have %d to %d", block.ErrInvalid, a.Id, n, minToken, maxToken)
	}
	if a.NfsClient {
		return fmt.Errorf("%w: attachment %s is marked as an NFS client", block.ErrInvalid, a.Id)
	}
	return checkSharingFlags(a)
}

func access(a *metapb.Attachment) string {
	if a.ReadOnly {
		return "read-only" + sharingOf(a)
	}
	return "for reading and writing" + sharingOf(a)
}

// detachVolume returns the attachment while the primary has yet to confirm the detach, and nil once
// it is gone.
func (d *draft) detachVolume(c *metapb.DetachVolume) (*metapb.Attachment, error) {
	id, err := parseVolume(c.VolumeId)
	if err != nil {
		return nil, err
	}
	v, ok := d.volumes.Get(id)
	if !ok {
		return nil, nil
	}
	if i := v.attachment(c.AttachmentId); i >= 0 {
		return d.revokeAttachment(v, i), nil
	}
	if v.Share.Client(c.AttachmentId) != nil {
		d.detachClient(v, c.AttachmentId)
	}
	return nil, nil
}

// revokeAttachment returns attachment i as revoking, or nil if no primary has to confirm its end.
func (d *draft) revokeAttachment(v *volume, i int) *metapb.Attachment {
	old := v.attachments[i]
	if old.Revoking {
		return old
	}
	next := v.changed()
	if v.unserved() {
		d.detach(next, i)
		return nil
	}
	a := proto.CloneOf(old)
	a.Revoking = true
	next.attachments = slices.Clone(v.attachments)
	next.attachments[i] = a
	d.store(next)
	d.emitVolume(DetachRequested, next, a.Node, "volume %q is being detached from node %q", v.Name, a.Node)
	return a
}

// attachment returns the index of an attachment id, or -1.
func (v *volume) attachment(id string) int {
	return slices.IndexFunc(v.attachments, func(a *metapb.Attachment) bool { return a.Id == id })
}

// detach removes attachment i of a changed volume and stores it.
func (d *draft) detach(v *volume, i int) {
	node := v.attachments[i].Node
	v.attachments = slices.Delete(slices.Clone(v.attachments), i, i+1)
	d.countAttachment(node, -1)
	d.emitVolume(Detached, v, node, "volume %q was detached from node %q", v.Name, node)
	d.removeClients(v, (*metapb.ShareClient).GetRevoking) // no exporter is left to cut them off
	d.store(v)
}

// WithoutToken is a copy of an attachment that carries the digest only.
func WithoutToken(a *metapb.Attachment) *metapb.Attachment {
	c := proto.CloneOf(a)
	c.Token = nil
	return c
}

// digestMatches reports whether the digest of an attachment is that of its token.
func digestMatches(a *metapb.Attachment) bool {
	digest := sha256.Sum256(a.Token)
	return bytes.Equal(digest[:], a.TokenDigest)
}

// maxWriters limits the writable attachments of a volume, revoking ones included.
const maxWriters = 16

func checkSharingFlags(a *metapb.Attachment) error {
	switch {
	case a.Shared && a.Alone:
		return fmt.Errorf("%w: an attachment cannot be both shared and exclusive", block.ErrInvalid)
	case a.SoleWriter && (!a.Shared || a.ReadOnly):
		return fmt.Errorf("%w: only a shared, writable attachment can be the sole writer", block.ErrInvalid)
	}
	return nil
}

// sameMode compares the flags that cannot change during the life of an attachment.
func sameMode(a, b *metapb.Attachment) bool {
	return a.ReadOnly == b.ReadOnly && a.Shared == b.Shared && a.SoleWriter == b.SoleWriter
}

// sharingOf is the end of a sentence about an attachment. It is empty unless that is shared.
func sharingOf(a *metapb.Attachment) string {
	switch {
	case a.SoleWriter:
		return ", shared with readers"
	case a.Shared:
		return ", shared"
	}
	return ""
}

// mayShare refuses an attachment that is incompatible with that of another node. See "Sharing" in
// DESIGN.md.
func (d *draft) mayShare(v *volume, want *metapb.Attachment) error {
	for _, has := range v.attachments {
		switch {
		case has.Node == want.Node, d.compatible(v, has, want):
		case has.Revoking:
			return beingDetached(v, has)
		default:
			return fmt.Errorf("%w: volume %q is attached to node %q%s", block.ErrInUse, v.Name, has.Node, conflict(v, has, want))
		}
	}
	return nil
}

func (d *draft) compatible(v *volume, a, b *metapb.Attachment) bool {
	if a.ReadOnly && b.ReadOnly {
		return d.rules.knowsConsumers() && !a.Alone && !b.Alone
	}
	return a.Shared && b.Shared && !rivalWriters(a, b) && !v.awaitsHeader()
}

// rivalWriters reports whether both attachments write, and one must be the only writer.
func rivalWriters(a, b *metapb.Attachment) bool {
	return !a.ReadOnly && !b.ReadOnly && (a.SoleWriter || b.SoleWriter)
}

// conflict explains why two attachments are incompatible, in words that follow has's node.
func conflict(v *volume, has, want *metapb.Attachment) string {
	switch {
	case has.ReadOnly && want.ReadOnly && (has.Alone || want.Alone):
		return " read-only, and one of the two attachments is exclusive: detach it there first"
	case has.Shared && !want.Shared:
		return " " + access(has) + ": detach it there first, or attach it shared here too"
	case want.Shared && !has.Shared:
		return " " + access(has) + ", not shared: detach it there first"
	case rivalWriters(has, want):
		return " for writing, and one of the two attachments allows no second writer: detach it there first, or attach it read-only"
	case has.Shared && v.awaitsHeader():
		return ", and has no finished encryption header yet: try again when that node has unlocked it for writing, or detach it there"
	case has.ReadOnly || want.ReadOnly:
		return " " + access(has) + ": detach it there first, or attach it read-only on all nodes"
	}
	return ": detach it there first"
}

// awaitsHeader reports whether a writer may still run luksFormat on the volume.
func (v *volume) awaitsHeader() bool {
	blank := v.Format == metapb.Volume_NONE && v.extentGroups.Len() == 0
	return v.Policy.GetEncrypted() && (blank || v.Format == metapb.Volume_STARTED)
}

// sharedWithoutFormat reports whether an attachment may write beside others at any time, and so must
// never format the volume.
func (v *volume) sharedWithoutFormat(a *metapb.Attachment) bool {
	return a.Shared && !a.ReadOnly && !v.Policy.GetEncrypted()
}

func (v *volume) writers() (n int) {
	for _, a := range v.attachments {
		if !a.ReadOnly {
			n++
		}
	}
	return n
}

func (v *volume) mayAddWriter(a *metapb.Attachment) error {
	if !a.ReadOnly && v.writers() >= maxWriters {
		return fmt.Errorf("%w: volume %q has reached its limit of %d writing nodes: detach it from one first", block.ErrNoSpace, v.Name, maxWriters)
	}
	return nil
}
