// Package nfsd runs the kernel's NFS server for one directory, in a network namespace of its own.
// It needs root and the module nfsd, and no program of nfs-utils. See ../DESIGN.md.
package nfsd

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"syscall"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/namespace"
	"github.com/gabion-storage/gabion/internal/tool"
	"github.com/gabion-storage/gabion/internal/wait"
)

// Config describes a server.
type Config struct {
	Name string // identifies it to clients: the same for its successors, and for no other server
	Dir  string // the root of a mounted file system
	// Owners names the clients that may reclaim their opens and locks.
	Owners []string
	// Record durably replaces Owners for the next server. An error stops this one.
	Record func(ctx context.Context, owners []string) error
	// Starting is shared by all servers of a machine: each changes a kernel-wide setting to start.
	Starting *sync.Mutex
}

// Server is a running NFS server. It is safe for concurrent use.
type Server struct {
	ctx     context.Context
	stop    context.CancelCauseFunc
	tracker *tracker
	netns   *os.File

	control sync.Mutex // held during a command
	input   io.Writer  // of the child
	output  *bufio.Reader

	mu    sync.Mutex
	conns map[string]*net.TCPConn // by client
	peers map[string]bool         // the clients that may connect
}

// Start starts a server that runs until ctx ends, or until Stop. It admits no client yet. A stopped
// server may keep its file system busy until its last requests have finished.
func Start(ctx context.Context, c Config) (*Server, error) {
	s := &Server{conns: map[string]*net.TCPConn{}, tracker: newTracker(c.Owners, c.Record)}
	s.ctx, s.stop = context.WithCancelCause(ctx)
	var err error
	if !wait.For(s.ctx, func() { err = s.start(c) }) {
		return nil, context.Cause(s.ctx)
	}
	if err != nil {
		s.stop(err)
		return nil, err
	}
	return s, nil
}

func (s *Server) start(c Config) error {
	child, err := tool.Command{
		Program: tool.Self, Name: childName, Args: []string{c.Name, c.Dir},
		Namespaces: syscall.CLONE_NEWNET | syscall.CLONE_NEWUTS, OwnGroup: true,
	}.Start()
	if err != nil {
		return fmt.Errorf("%w: starting the NFS server's process: %w", block.ErrUnavailable, err)
	}
	s.input, s.output = child.Stdin, bufio.NewReader(child.Stdout)
	alive, exited := context.WithCancel(context.Background())
	context.AfterFunc(s.ctx, func() {
		s.Stop()
		_ = child.Stdin.Close()
		context.AfterFunc(alive, func() { _ = child.Stdout.Close() })
	})
	var starting sync.Mutex // lets start report a better error than the exit
	starting.Lock()
	defer starting.Unlock()
	go func() {
		err := child.Wait()
		exited()
		starting.Lock()
		defer starting.Unlock()
		s.stop(fmt.Errorf("%w: the NFS server's process has exited: %v", block.ErrUnavailable, err))
	}()
	proc := fmt.Sprint("/proc/", child.PID)
	pipefs, err := s.answer()
	if err == nil { // until it answers, the child may be in the namespace of its blockSizeSetting
		s.netns, err = os.Open(proc + "/ns/net")
	}
	if err == nil {
		context.AfterFunc(s.ctx, func() {
			s.Stop() // so that no Connect uses the descriptor
			_ = s.netns.Close()
		})
		go s.tracker.run(alive, s.ctx, proc+"/fd/"+pipefs+"/nfsd/cld", s.fail)
		c.Starting.Lock()
		err = s.command(commandStart)
		c.Starting.Unlock()
	}
	if err == nil && !s.tracker.started() {
		err = fmt.Errorf("%w: the kernel's NFS server started without its recovery records", block.ErrUnavailable)
	}
	if err != nil {
		s.stop(err)
	}
	return err
}

// answer reads the child's next line.
func (s *Server) answer() (string, error) {
	line, err := s.output.ReadString('\n')
	if err != nil {
		return "", fmt.Errorf("%w: the NFS server's process has exited", block.ErrUnavailable)
	}
	text, ok := strings.CutPrefix(strings.TrimSuffix(line, "\n"), answerOK)
	if !ok {
		return "", fmt.Errorf("%w: the kernel's NFS server: %s", block.ErrPrecondition, text)
	}
	return text, nil
}

func (s *Server) command(line string) error {
	s.control.Lock()
	defer s.control.Unlock()
	_, _ = fmt.Fprintln(s.input, line) // an error shows in the answer
	_, err := s.answer()
	return err
}

// Expire releases the opens and locks of the clients whose owner ends with suffix. It waits for
// their requests, and so may block for as long as the file system does.
func (s *Server) Expire(suffix string) error { return s.command(commandExpire + " " + suffix) }

// Awaited returns the owners that the grace period still waits for.
func (s *Server) Awaited() []string { return s.tracker.awaited() }

// EndGrace ends the grace period. The awaited owners lose their opens and locks.
func (s *Server) EndGrace() error { return s.command(commandEndGrace) }

// Admit sets the clients that may connect, and closes the connections of all others.
func (s *Server) Admit(clients map[string]bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.peers = clients
	for client, c := range s.conns {
		if !clients[client] {
			_ = c.Close()
			delete(s.conns, client)
		}
	}
}

// Connect returns a connection to the server for an admitted client, and closes that client's
// previous one.
func (s *Server) Connect(client string) (net.Conn, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		return nil, fmt.Errorf("%w: the NFS server has stopped", block.ErrUnavailable)
	}
	if !s.peers[client] {
		return nil, fmt.Errorf("%w: the volume is not published to this client", block.ErrPermission)
	}
	var c *net.TCPConn
	enter := func() error { return namespace.Enter(fmt.Sprint("/proc/self/fd/", s.netns.Fd())) }
	err := namespace.Do("net", enter, func() (err error) {
		c, err = net.DialTCP("tcp4", nil, &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: port})
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	if old := s.conns[client]; old != nil {
		_ = old.Close()
	}
	s.conns[client] = c
	return c, nil
}

// Stop ends the server. No reply that it sends after Stop has returned reaches a client.
func (s *Server) Stop() { s.fail(context.Canceled) }

func (s *Server) fail(cause error) {
	s.stop(cause)
	s.Admit(nil)
}

// Context ends when the server stops, with the reason as its cause.
func (s *Server) Context() context.Context { return s.ctx }
