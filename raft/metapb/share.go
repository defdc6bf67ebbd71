package metapb

import "strings"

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
