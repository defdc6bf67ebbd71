package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// Peer is a server that can be measured.
type Peer interface {
	Name() string
	Version() string
	// Start serves a blank volume of size bytes. It creates dir and keeps all its files there.
	Start(ctx context.Context, dir string, size int64) (Target, error)
	// Stop ends the server. Harmless if it was never started.
	Stop() error
}

// Target is a running server.
type Target struct {
	URI  string
	Home string // holds the credentials of a TLS client
	PIDs []int  // of the processes whose CPU time counts
}

func newPeers(c config) ([]Peer, error) {
	flags, err := checksumFlags(c.checksums, c.size)
	if err != nil {
		return nil, err
	}
	var peers []Peer
	for _, name := range splitNames(c.peers) {
		g := &gabion{name: name, binary: c.binary, copies: c.copies, mode: c.mode, memory: c.copies > 1, tcp: c.tls, tls: c.tls}
		switch name {
		case "gabion":
			g.serverFlags = flags
		case "unchecked":
			g.volumeFlags = []string{"--checksums=false"}
		case "plain":
			g.tls = false
		case "one-copy":
			g.copies = 1
		case "before":
			if g.binary = c.before; g.binary == "" {
				return nil, errors.New("the peer named before requires -before FILE")
			}
		case "nbdkit":
			if c.tls {
				return nil, errors.New("the peer nbdkit does not support -tls")
			}
			peers = append(peers, &nbdkit{})
			continue
		default:
			return nil, fmt.Errorf("no peer %q; the peers are gabion, plain, unchecked, one-copy, before and nbdkit", name)
		}
		peers = append(peers, g)
	}
	if len(peers) == 0 {
		return nil, errors.New("-peers must name at least one peer")
	}
	return peers, nil
}

// nbdkit runs nbdkit's file plugin with default settings, as a near-minimal NBD server.
type nbdkit struct{ cmd *exec.Cmd }

func (n *nbdkit) Name() string    { return "nbdkit" }
func (n *nbdkit) Version() string { return firstLine("nbdkit", "--version") }

func (n *nbdkit) Start(ctx context.Context, dir string, size int64) (Target, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return Target{}, err
	}
	image, socket := filepath.Join(dir, "image"), filepath.Join(dir, "nbd.sock")
	f, err := os.Create(image)
	if err != nil {
		return Target{}, err
	}
	if err := errors.Join(f.Truncate(size), f.Close()); err != nil {
		return Target{}, err
	}
	ready := filepath.Join(dir, "pid") // written once it listens
	n.cmd = exec.Command("nbdkit", "--foreground", "--unix", socket, "--pidfile", ready, "file", image)
	n.cmd.Stderr = os.Stderr
	n.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := n.cmd.Start(); err != nil {
		n.cmd = nil
		return Target{}, err
	}
	return Target{URI: "nbd+unix:///?socket=" + socket, PIDs: []int{n.cmd.Process.Pid}}, waitForFile(ctx, ready)
}

func (n *nbdkit) Stop() error {
	if n.cmd == nil {
		return nil
	}
	return errors.Join(n.cmd.Process.Signal(syscall.SIGTERM), n.cmd.Wait())
}

func waitForFile(ctx context.Context, path string) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	poll := time.NewTicker(10 * time.Millisecond)
	defer poll.Stop()
	for {
		if _, err := os.Stat(path); err == nil {
			return nil
		}
		select {
		case <-poll.C:
		case <-ctx.Done():
			return fmt.Errorf("%s did not appear: %w", path, ctx.Err())
		}
	}
}

func firstLine(command string, args ...string) string {
	out, err := exec.Command(command, args...).Output()
	if err != nil {
		return "unknown"
	}
	line, _, _ := strings.Cut(string(out), "\n")
	return strings.TrimSpace(line)
}
