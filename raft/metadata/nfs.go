package metadata

import (
	"cmp"
	"crypto/ed25519"
	"fmt"
	"iter"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// This file has the commands of shared file systems. See csi/share/DESIGN.md.

const (
	maxShareClients = 256 // of a volume, revoking ones included
	maxOwner        = 256 // bytes; Linux's are shorter than 128
)

// Shared yields the volumes whose file system is published to nodes with NFS, by id.
func (v *View) Shared() iter.Seq[*metapb.Volume] {
	return matching(v.busy, func(vol *volume) bool { return vol.Share != nil })
}

// Users returns the NFS clients of a volume as attachments without tokens, then its attachments.
func (v *View) Users(id block.VolumeID) []*metapb.Attachment { return v.lookup(id).users() }

func (v *volume) users() (list []*metapb.Attachment) {
	for _, c := range v.GetShare().GetClients() {
		list = append(list, &metapb.Attachment{
			Id: c.Id, VolumeId: v.Id, Node: c.Node, ReadOnly: c.ReadOnly, Revoking: c.Revoking, CreatedAt: c.CreatedAt, Device: true, NfsClient: true,
		})
	}
	return append(list, v.attachments...)
}

func (d *draft) applyShare(c *metapb.ShareCommand) (*metapb.ShareClient, error) {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return nil, err
	}
	switch k := c.Kind.(type) {
	case *metapb.ShareCommand_Add:
		return d.addClient(v, k.Add, c.Version)
	case *metapb.ShareCommand_Locate:
		return nil, d.locateClient(v, k.Locate)
	case *metapb.ShareCommand_Export:
		return nil, d.export(v, k.Export)
	case *metapb.ShareCommand_Owners:
		return nil, d.recordOwners(v, k.Owners)
	case *metapb.ShareCommand_Remove:
		if v.Share.Client(k.Remove).GetRevoking() && v.attachedTo(v.Share.Client(k.Remove).Node) == nil {
			next := v.changed()
			d.removeClients(next, func(c *metapb.ShareClient) bool { return c.Id == k.Remove })
			d.store(next)
		}
		return nil, nil
	}
	return nil, fmt.Errorf("%w: the command for a shared file system is empty", block.ErrInvalid)
}

func (d *draft) addClient(v *volume, want *metapb.ShareClient, version uint64) (*metapb.ShareClient, error) {
	c := &metapb.ShareClient{Id: want.GetId(), Node: want.GetNode(), ReadOnly: want.GetReadOnly(), CreatedAt: d.time}
	if err := cmp.Or(checkClient(c), v.finished(), v.usable()); err != nil {
		return nil, err
	}
	clients := v.Share.GetClients()
	i, exists := slices.BinarySearchFunc(clients, c.Node, func(c *metapb.ShareClient, node string) int { return strings.Compare(c.Node, node) })
	switch {
	case v.Snapshot:
		return nil, fmt.Errorf("%w: %q is a snapshot and cannot be written: restore it to a new volume", block.ErrReadOnly, v.Name)
	case v.Share == nil && len(v.attachments) > 0:
		return nil, fmt.Errorf("%w: volume %q is attached to %s as a block device: detach it there first", block.ErrInUse, v.Name, nodesOf(v.attachments))
	case exists && clients[i].Revoking:
		return nil, beingDetached(v, v.users()[i])
	case exists && clients[i].ReadOnly != c.ReadOnly:
		return nil, fmt.Errorf("%w: volume %q is published to node %q %s: detach it first to change that", block.ErrExists, v.Name, c.Node, access(v.users()[i]))
	case exists:
		return clients[i], nil
	case v.Share.Client(c.Id) != nil:
		return nil, fmt.Errorf("%w: id %s belongs to another client of volume %q", block.ErrExists, c.Id, v.Name)
	case len(clients) >= maxShareClients:
		return nil, fmt.Errorf("%w: volume %q has reached its limit of %d nodes that mount it with NFS: detach it from one first", block.ErrNoSpace, v.Name, maxShareClients)
	}
	if err := v.seenAt(version); err != nil {
		return nil, err
	}
	next := v.changed()
	next.Share = &metapb.Share{Clients: slices.Insert(next.Share.GetClients(), i, c), Serial: v.Share.GetSerial()}
	d.store(next)
	d.emitVolume(Attached, next, c.Node, "volume %q was published to node %q with NFS", v.Name, c.Node)
	return c, nil
}

func checkClient(c *metapb.ShareClient) error {
	if _, err := parseID("client", c.Id); err != nil {
		return err
	}
	if n := len(c.Key); n != 0 && n != ed25519.PublicKeySize || len(c.Owner) > maxOwner {
		return fmt.Errorf("%w: client %s has a key of %d bytes and an owner of %d", block.ErrInvalid, c.Id, n, len(c.Owner))
	}
	return cmp.Or(ValidateNodeName(c.Node), checkText("a client", c.Address))
}

func (d *draft) locateClient(v *volume, at *metapb.ShareClient) error {
	next := v.changed()
	c := next.Share.Client(at.GetId())
	if c == nil {
		return fmt.Errorf("%w: volume %q has no client %.80q", block.ErrNotFound, v.Name, at.GetId())
	}
	c.Address, c.Key = at.Address, at.Key
	if err := checkClient(c); err != nil || proto.Equal(next.Share, v.Share) {
		return err
	}
	d.store(next)
	return nil
}

// export attaches a volume to one of its clients.
func (d *draft) export(v *volume, a *metapb.Attachment) error {
	if !slices.ContainsFunc(v.Share.GetClients(), func(c *metapb.ShareClient) bool { return c.Node == a.GetNode() && !c.Revoking }) {
		return fmt.Errorf("%w: volume %q is not published to node %.80q with NFS", block.ErrNotFound, v.Name, a.GetNode())
	}
	a = &metapb.Attachment{Id: a.Id, VolumeId: v.Id, Node: a.Node, Token: a.Token, Device: true}
	if err := checkAttachment(a); err != nil {
		return err
	}
	_, err := d.attach(v, a, 0)
	return err
}

// unshared refuses a block device beside the clients of a shared file system.
func (v *volume) unshared() error {
	if v.Share == nil {
		return nil
	}
	return fmt.Errorf("%w: volume %q is mounted with NFS by %s: detach it there first", block.ErrInUse, v.Name, nodesOf(v.users()))
}

func (d *draft) recordOwners(v *volume, c *metapb.RecordOwnersRequest) error {
	if i := v.attachment(c.GetAttachmentId()); v.Share == nil || i < 0 || v.attachments[i].Revoking {
		return fmt.Errorf("%w: attachment %.80q does not export volume %q", block.ErrNotFound, c.GetAttachmentId(), v.Name)
	}
	next := v.changed()
	next.Share.Serial = c.Serial
	for _, client := range next.Share.Clients {
		client.Owner = ""
		if i := slices.IndexFunc(c.Owners, client.Is); i >= 0 {
			client.Owner = c.Owners[i]
		}
		if err := checkClient(client); err != nil {
			return err
		}
	}
	switch {
	case proto.Equal(next.Share, v.Share):
	case c.Serial <= v.Share.Serial:
		return fmt.Errorf("%w: the NFS clients of volume %q have newer records", block.ErrStale, v.Name)
	default:
		d.store(next)
	}
	return nil
}

// detachClient starts to remove a client. An exporter has to confirm that, or to lose its
// attachment.
func (d *draft) detachClient(v *volume, id string) {
	if v.Share.Client(id).Revoking {
		return
	}
	next := v.changed()
	c := next.Share.Client(id)
	c.Revoking = true
	if len(v.attachments) == 0 {
		d.removeClients(next, (*metapb.ShareClient).GetRevoking)
	} else {
		d.emitVolume(DetachRequested, next, c.Node, "volume %q is being unpublished from node %q", v.Name, c.Node)
	}
	d.store(next)
	if v.attachedTo(c.Node) != nil {
		d.revokeAttachment(next, 0)
	}
}

// removeClients removes some clients of a changed volume, and its share with the last one.
func (d *draft) removeClients(v *volume, remove func(*metapb.ShareClient) bool) {
	var kept []*metapb.ShareClient
	for _, c := range v.Share.GetClients() {
		if remove(c) {
			d.emitVolume(Detached, v, c.Node, "volume %q was unpublished from node %q", v.Name, c.Node)
		} else {
			kept = append(kept, c)
		}
	}
	if kept == nil {
		v.Share = nil
	} else {
		v.Share.Clients = kept
	}
}

func checkShare(v *View, vol *volume) error {
	if vol.Share == nil {
		return nil
	}
	clients, exporters := vol.Share.Clients, 0
	for i, c := range clients {
		a := vol.attachedTo(c.Node)
		switch err := checkClient(c); {
		case err != nil:
			return broken("%v", err)
		case i > 0 && clients[i-1].Node >= c.Node:
			return broken("the clients of volume %q are not in order at node %q", vol.Name, c.Node)
		case c.Revoking && (len(vol.attachments) == 0 || a != nil && !a.Revoking):
			return broken("client %s of volume %q is being removed, but exports it or has no exporter", c.Id, vol.Name)
		case a != nil:
			exporters++
		}
	}
	if len(clients) == 0 || vol.Snapshot || exporters > 1 || exporters != len(vol.attachments) {
		return broken("volume %q has %d clients, %d exporters and %d attachments", vol.Name, len(clients), exporters, len(vol.attachments))
	}
	return nil
}
