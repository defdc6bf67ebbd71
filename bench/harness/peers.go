package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// knownPeers returns the peers that -peers can name.
func knownPeers(c config, s Setup) (map[string]peer.Peer, error) {
	flags, err := checksumFlags(c.checksums, cmp.Or(c.size, usualSize))
	if err != nil {
		return nil, err
	}
	gabion := func(binary string) *peer.Gabion {
		g := &peer.Gabion{Binary: binary, IOMode: s.IOMode, Checksums: s.Checksums, TCP: s.TLS || s.Replicas > 1, TLS: s.TLS}
		if c.selectsMixed() {
			g.TCP, g.ServerFlags = true, c.mixedServerFlags()
		}
		return g
	}
	current, plain, unchecked := gabion(c.binary), gabion(c.binary), gabion(c.binary)
	current.ServerFlags, plain.TLS, unchecked.Checksums = append(current.ServerFlags, flags...), false, false
	peers := map[string]peer.Peer{
		"gabion":    current,
		"plain":     plain,
		"unchecked": unchecked,
		"one-copy":  oneReplica{gabion(c.binary)},
		"release":   released{gabion(c.release)},
		"floor":     &peer.Floor{},
		"nbdkit":    &peer.Nbdkit{},
		"qemu-nbd":  &peer.QemuNBD{},
		"ceph":      &peer.Ceph{},
	}
	if c.before != "" {
		peers["before"] = gabion(c.before)
	}
	for _, p := range c.described {
		if peers[p.Name()] != nil {
			return nil, fmt.Errorf(`two peers are named %s; change "name" in the description`, p.Name())
		}
		peers[p.Name()] = p
	}
	return peers, nil
}

func defaultPeers(c config, s Setup) []string {
	names := []string{"gabion"}
	if c.before != "" {
		names = append(names, "before")
	}
	switch {
	case c.selectsMixed(): // it compares only with described systems
	case c.tls:
		return append(names, "plain")
	case c.checksums != "":
		return append(names, "unchecked")
	default:
		names = append(names, "floor", "nbdkit", "qemu-nbd")
		if s.Replicas > 1 && s.Delay == "" {
			names = append(names, "ceph")
		}
	}
	for _, p := range c.described {
		if p.Replicas() == s.Replicas {
			names = append(names, p.Name())
		}
	}
	return names
}

// newContenders returns the peers that c asks for, in its order.
func newContenders(c config, s Setup) (contenders []*contender, err error) {
	known, err := knownPeers(c, s)
	if err != nil {
		return nil, err
	}
	names := splitNames(c.peers)
	if len(names) == 0 {
		names = defaultPeers(c, s)
	}
	for i, name := range names {
		p, ok := known[name]
		switch {
		case !ok && name == "before":
			return nil, errors.New("the peer named before requires -before FILE")
		case !ok:
			return nil, fmt.Errorf("no peer %q; the peers are %s", name, strings.Join(slices.Sorted(maps.Keys(known)), ", "))
		case slices.Contains(names[:i], name):
			return nil, fmt.Errorf("-peers names %s twice", name)
		case name == "ceph" && s.Delay != "":
			return nil, errors.New("the peer ceph runs on one host, so bench/delay would not delay its packets")
		case c.tls && isRival(p) && !c.selectsMixed():
			return nil, fmt.Errorf("the peer %s does not support -tls", name)
		}
		contenders = append(contenders, &contender{Peer: p, name: name})
	}
	return contenders, nil
}

// isRival reports whether p is another storage system, not a build of Gabion or the floor.
func isRival(p peer.Peer) bool {
	switch p.(type) {
	case *peer.Gabion, oneReplica, released, *peer.Floor:
		return false
	default:
		return true
	}
}

// oneReplica is Gabion with one replica, whatever the setup says.
type oneReplica struct{ *peer.Gabion }

func (o oneReplica) Start(ctx context.Context, s peer.Setup) (peer.Info, error) {
	s.Replicas = 1
	return o.Gabion.Start(ctx, s)
}
