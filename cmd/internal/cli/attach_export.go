package cli

import (
	"context"
	"fmt"
	"net"
	"os"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/daemon"
)

type attachView struct {
	Volume      volumeView             `json:"volume"`
	Attached    attachmentView         `json:"attachment"`
	URI         string                 `json:"uri"`
	SocketURI   string                 `json:"socket_uri,omitempty"`      // on the server's host
	Others      []string               `json:"other_uris,omitempty"`      // servers that relay and can take over
	Credentials string                 `json:"nbd_credentials,omitempty"` // the directory that the URIs name
	QEMU        *apiclient.QEMUOptions `json:"qemu,omitempty"`
}

// attachExport attaches a volume, and prints how an NBD client reaches it.
func (a *app) attachExport(ctx context.Context, c *client.Client, in *metapb.AttachRequest, dir string) error {
	r, err := c.Attach(ctx, in)
	if err != nil {
		return err
	}
	access, err := a.nbdAccess(ctx, c, in.GetNode(), dir)
	if err != nil {
		a.notice("the volume stays attached to " + in.GetNode() + ": attach it again, or detach it")
		return err
	}
	view, err := viewAttach(r, access)
	if err != nil {
		return err
	}
	return a.print(view, func(t *table) {
		t.row(view.URI)
		if view.SocketURI != "" {
			t.row(view.SocketURI)
		}
		for _, uri := range view.Others {
			t.row(uri)
		}
		if view.QEMU != nil {
			t.line(view.QEMU.CommandLine())
		}
	})
}

func viewAttachment(t *metapb.Attachment) attachmentView {
	return attachmentView{t.GetId(), t.GetNode(), t.GetReadOnly(), t.GetShared(), t.GetRevoking(), unixTime(t.GetCreatedAt())}
}

// otherServers is the maximum number of fallback URIs that attach prints.
const otherServers = 2

func viewAttach(r *metapb.AttachResponse, access apiclient.NBDAccess) (attachView, error) {
	view := attachView{
		Volume:   viewVolume(r.GetVolume()),
		Attached: viewAttachment(r.GetAttachment()),
	}
	if len(r.GetEndpoints()) == 0 {
		return view, fmt.Errorf("%w: no server can serve volume %s now: check `gabion node list`", block.ErrUnavailable, text.Quote(r.GetVolume().GetName()))
	}
	e := r.GetEndpoints()[0]
	view.URI, view.QEMU, view.Credentials = access.URI(r, e), access.QEMU(r, e), access.Dir
	for _, other := range r.GetEndpoints()[1:] {
		if !other.GetAway() && len(view.Others) < otherServers {
			view.Others = append(view.Others, access.URI(r, other))
		}
	}
	if isLocalSocket(e) {
		view.SocketURI = apiclient.SocketURI(r, e)
	}
	return view, nil
}

// isLocalSocket reports whether the endpoint has an address of this host and its socket exists.
func isLocalSocket(e *metapb.Endpoint) bool {
	found, err := os.Stat(e.GetNbdSocket())
	if err != nil || found.Mode().Type() != os.ModeSocket {
		return false
	}
	host, _, err := net.SplitHostPort(e.GetNbdAddress())
	return err == nil && isOwnAddress(host)
}

func isOwnAddress(host string) bool {
	if daemon.IsLoopback(host) {
		return true
	}
	if name, err := os.Hostname(); err == nil && name == host {
		return true
	}
	own, err := process.HasAddress(net.ParseIP(host))
	return err == nil && own
}
