package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const defaultServer = "127.0.0.1:7400"

// firstContact is how long a server that starts may take to listen.
const firstContact = 2 * time.Second

// ask runs f with a client of the metadata service, within --timeout.
func (a *app) ask(ctx context.Context, f func(ctx context.Context, c *client.Client) error) error {
	if a.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, a.timeout)
		defer cancel()
	}
	if err := checkServers("--server", a.servers); err != nil {
		return err
	}
	addresses := strings.Split(a.servers, ",")
	c, err := client.Dial(addresses)
	if err != nil {
		return err
	}
	defer c.Close()
	if err := someListens(ctx, addresses, new(net.Dialer).DialContext); err != nil {
		return err
	}
	return f(ctx, c)
}

// checkServers refuses a list that cannot be one of metadata servers.
func checkServers(flag, list string) error {
	for address := range strings.SplitSeq(list, ",") {
		_, port, err := net.SplitHostPort(strings.TrimSpace(address))
		if n, notPort := strconv.ParseUint(port, 10, 16); err != nil || notPort != nil || n == 0 {
			return usagef("%s %.60q: it is HOST:PORT of a server's metadata API, such as 10.0.0.1:7400, or several with commas between them", flag, list)
		}
	}
	return nil
}

// someListens spares a person the whole --timeout when the address is wrong or
// nothing runs there: the client itself would wait for a server to come. It tries all
// addresses at once, so that one that drops packets does not hide the others.
func someListens(ctx context.Context, addresses []string, dial func(ctx context.Context, network, address string) (net.Conn, error)) error {
	contact, cancel := context.WithTimeout(ctx, firstContact)
	defer cancel()
	errs := make([]error, len(addresses))
	var dials sync.WaitGroup
	for i, address := range addresses {
		dials.Go(func() {
			for errs[i] == nil || contact.Err() == nil {
				c, err := dial(contact, "tcp", strings.TrimSpace(address))
				if err == nil {
					errs[i] = c.Close()
					cancel()
					return
				}
				errs[i] = cmp.Or(errs[i], err) // the last error is only the deadline
				sleep(contact, 50*time.Millisecond)
			}
		})
	}
	dials.Wait()
	switch {
	case slices.Contains(errs, nil):
		return nil
	case errors.Is(ctx.Err(), context.Canceled):
		return ctx.Err()
	}
	return fmt.Errorf("%w: no metadata server listens at %s: start `gabion server`, or name one with --server or GABION_SERVER (%v)",
		block.ErrUnavailable, strings.Join(addresses, ", "), errs[0])
}

// sentence is what a person is told about err.
func (a *app) sentence(err error) string {
	var call *metapb.Error
	switch {
	case errors.Is(err, context.DeadlineExceeded) && !errors.As(err, &call): // a device, or a connection: err says which
		return fmt.Sprintf("no answer within %v: %v; wait longer with --timeout", a.timeout, err)
	case errors.Is(err, context.DeadlineExceeded) && errors.Is(err, block.ErrUnknown):
		return fmt.Sprintf("no answer within %v: what was asked may or may not be done; look, and wait longer with --timeout", a.timeout)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Sprintf("no answer within %v from %s: wait longer with --timeout", a.timeout, a.servers)
	case errors.Is(err, context.Canceled):
		return "interrupted"
	}
	return err.Error()
}

// find resolves what was typed, a name or an id, to one volume: what follows acts on its id.
// Text that is the name of one volume and the id of another is refused, also when the latter was deleted: it may be typed again.
func (a *app) find(ctx context.Context, c *client.Client, text string) (*metapb.GetVolumeResponse, error) {
	withID := &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: text}}
	_, notID := block.ParseUUID(text)
	if a.byID {
		if notID != nil {
			return nil, usagef("--id %.60q: a volume's id is a UUID: see `gabion volume list`", text)
		}
		return c.GetVolume(ctx, withID)
	}
	called, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: text}})
	if notID != nil || err != nil && !errors.Is(err, block.ErrNotFound) {
		return called, err
	}
	if err != nil {
		return c.GetVolume(ctx, withID)
	}
	other, err := c.LookupVolume(ctx, &metapb.LookupVolumeRequest{VolumeId: text})
	if err != nil {
		return nil, err
	}
	if s := other.GetState(); s == metapb.LookupVolumeResponse_LIVE || s == metapb.LookupVolumeResponse_TOMBSTONE {
		return nil, usagef("%s is the name of a volume, and the id of another one, which may be deleted: write --id %s for the former, or add --id for the latter",
			text, called.GetVolume().GetId())
	}
	return called, nil
}

func byID(v *metapb.GetVolumeResponse) *metapb.VolumeRef {
	return &metapb.VolumeRef{Id: v.GetVolume().GetId()}
}
