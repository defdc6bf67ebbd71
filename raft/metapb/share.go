package metapb

import (
	"slices"
	"strings"
)

// Client returns the client with an id, or nil.
func (x *Share) Client(id string) *ShareClient {
	for _, c := range x.GetClients() {
		if c.Id == id {
			return c
		}
	}
	return nil
}

// Is reports whether an NFS owner belongs to this client.
func (x *ShareClient) Is(owner string) bool { return strings.HasSuffix(owner, x.Id) }

// OnePerNode returns a volume's attachments without that of its exporter, whose node is also listed
// as an NFS client.
func OnePerNode(list []*Attachment) []*Attachment {
	if !slices.ContainsFunc(list, (*Attachment).GetNfsClient) {
		return list
	}
	return slices.DeleteFunc(slices.Clone(list), func(a *Attachment) bool { return !a.NfsClient })
}
